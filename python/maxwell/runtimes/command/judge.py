"""The shell command that decides whether a job has solved its task, and the files that it sees.

The judge runs in the job's directory (`cwd`), but comes from the one in which it was submitted
(`home`). A confined job must not be able to write any file that its judge runs.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.config.inline_code import is_interpreter
from maxwell.config.schema import DirConfig
from maxwell.errors import ConfigError
from maxwell.runtimes.command.judge_only import list_files, real
from maxwell.runtimes.command.judge_script import judge_script

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.config.schema import JobRequest, ProcessConfig

EXIT_CODE_VARIABLE: Final = "MAXWELL_EXIT_CODE"
_MODIFIER: Final = re.compile(r"\w+=.*|exec|-e?[uxB]+")
"""Words that may precede a program or its script."""
_SUBCOMMANDS: Final = ("run", "test", "task", "eval")
"""Those of Deno and Bun."""
_OWN_DIRECTORY: Final = "give the job a directory of its own with --workdir"


def judge_config(job: ProcessConfig, exit_code: int) -> ProcessConfig:
    """Returns what a driver launches as a job's judge. Its stdout joins its stderr."""
    script, env = judge_script(job)
    return replace(
        job,
        command=("/bin/sh", "-c", script, "judge"),
        env=tuple((env | {EXIT_CODE_VARIABLE: str(exit_code)}).items()),
        judge_only=(),
        judge_only_files=list_files(job),
        dirs=(*job.dirs, *_judge_mounts(job)),
        guest_folder=job.guest_folder and str(job.folder),  # Its command names this node's copy.
    )


def check_judge(
    job: ProcessConfig, *, has_task_directories: bool, separation_hint: str = _OWN_DIRECTORY
) -> list[str]:
    """Checks a job's judge before anything is spent, and returns warnings.

    `separation_hint` says how to move the job out of the directory of the judge's files.

    Raises:
        ConfigError: MX1006 or MX1015 if it cannot run, MX1060 if a sandboxed job could alter it.
    """
    from maxwell.runtimes.command.confine.interpreter import resolve_symlinks
    from maxwell.runtimes.command.confine.mounts import check_directories

    if job.judge_folder is None or job.folder is None:
        return []
    _check_syntax(job.judge)
    if job.folder == job.judge_folder == Path("/"):
        return []  # The node that has the carried directory checks the files.
    home, words = real(job.judge_folder), script_words(job.judge)
    cwd = job.folder / "{task}" if has_task_directories or job.attempts_folder else job.folder
    writable = _writable(replace(job, folder=cwd))
    named = _named_script(words)
    # `own_files.commands` may take a relative script from `home`. Then check that file instead.
    is_moved = job.confine or not os.path.exists(cwd / named)
    if named and not job.vm and is_moved and os.path.isfile(home / named):
        words = [str(home / word) if word == named else word for word in words]
        named = str(home / named)
    program = _program(words)
    if named:
        _check_program(named, job, cwd, home, os.R_OK if program[1:] else os.X_OK)
    if not job.confine:
        return []
    check_directories(_judge_mounts(replace(job, folder=cwd)), real(cwd), os.environ)
    is_exposed = any(map(home.is_relative_to, writable))  # The job can write to `home`.
    # If the job cannot write to `home`, its files among the arguments are the work to be judged.
    for word in words if is_exposed else program:
        is_named = bool(named) and word == named
        if not (os.path.isfile(path := cwd / word) or is_named):  # The job could create it.
            continue
        target, links = resolve_symlinks(path)
        if any(one.is_relative_to(root) for one in (target, *links) for root in writable):
            hint = f"keep the judge's files outside the job's directories: {separation_hint}"
            if not (is_exposed or os.path.exists(home / word)):
                hint = f"there is no {home / word}; to run a file of the job, write '$PWD/{word}'"
            raise ConfigError(f"judge: the job could alter {path}", code="MX1060", hint=hint)
    warning = f"the job can add or alter files in {home} that its judge reads; {separation_hint}"
    return [warning] if is_exposed else []


def _named_script(words: Sequence[str]) -> str:
    """Returns the path with which a command names its script or program; empty without one.

    >>> [_named_script(w) for w in (["python3", "-u", "a.py"], ["./a", "b"], ["grep", "a"])]
    ['a.py', './a', '']
    """
    program = _program(words)
    for word in program[-1:]:
        if (program[1:] or "/" in word) and not re.search(r"^[-<>|&;)]|[$`{*?~=]", word):
            return word
    return ""


def _program(words: Sequence[str]) -> list[str]:
    """Returns a command's program, followed by its script if it is an interpreter."""
    command = [word for word in words if not _MODIFIER.fullmatch(word)]
    if command[:2] == ["uv", "run"]:
        command = ["python", *command[2:]] if "".join(command[2:3]).endswith(".py") else command[2:]
    is_script = len(command) > 1 and is_interpreter(command[0]) and command[1] not in _SUBCOMMANDS
    return command[: 1 + is_script]


def _check_syntax(script: str) -> None:
    """A shell reports a syntax error with exit code 2, which would count as a wrong answer."""
    text = f":; {script}".encode()  # Some versions of dash ignore -n with -c.
    done = subprocess.run(["/bin/sh", "-n"], input=text, capture_output=True, env={}, check=False)
    if done.returncode:
        problem = done.stderr.decode(errors="replace").strip()[:200]
        raise ConfigError(f"judge: {problem}", code="MX1006")


def _check_program(word: str, job: JobRequest, cwd: Path, home: Path, mode: int) -> None:
    path = real(cwd / word)
    if os.path.isabs(word):
        is_on_host = path.is_relative_to(home) or not job.confine
        if is_on_host and not (os.path.isfile(path) and os.access(path, mode)):
            hint = "check the path, quote it if it has spaces, and run `chmod +x` on the file"
            raise ConfigError(f"judge: cannot execute {word}", code="MX1015", hint=hint)
    elif os.path.isfile(home / word) and not os.path.exists(path):
        text = f"judge: {word} is not in the job's directory, where the judge runs"
        raise ConfigError(text, code="MX1015", hint=f"use {home / word}")


def _judge_mounts(job: JobRequest) -> list[DirConfig]:
    """Returns the submitted directory, read-only, if a judge in a VM names a path in it."""
    if not job.vm or job.judge_folder is None:
        return []
    home, words = real(job.judge_folder), script_words(job.judge)
    if any(map(home.is_relative_to, _writable(job))):
        return []
    paths = [Path(word[word.index("/") :]) for word in words if "/" in word]
    # The submitter's $PWD may lead through a link.
    names = {name for path in paths for name in (path, *path.parents) if real(name) == home}
    if str(home) in job.judge or any(word.startswith("../") for word in words):
        names.add(home)
    names -= {entry.host for entry in job.dirs}
    return [DirConfig(guest=str(name), host=name, read_only=True) for name in sorted(names)]


def _writable(job: JobRequest) -> list[Path]:
    paths = (job.folder, *(entry.host for entry in job.dirs if not entry.read_only))
    return [real(path) for path in paths if path is not None]


def script_words(script: str) -> list[str]:
    """Splits a script roughly as a shell does."""
    lexer = shlex.shlex(script, posix=True, punctuation_chars=True)
    lexer.whitespace_split = True
    try:
        return list(lexer)
    except ValueError:  # A shell has more kinds of quoting.
        return script.split()
