"""Refuses a judge that visibly reads the work of another task, variant, repetition or batch.

The checks read only the text and the code of the command and the judge. `Ownership` has the paths
that these name, and a path's `shape` has `*` for each part that is unknown or depends on the task.

Unless attempts have their own directories, these are refused if jobs write what the judge reads:
    check_unshared          `out/{id}.txt` with `--vary model`, as all models have the same ID
    check_not_overwritten   `answer.txt`, if tasks run at once; `LeftoverWatch` finds other cases
    check_work_is_kept      `answer.txt`, if a new judge is to judge the attempts again
    check_no_earlier_work   `out/{id}.txt`, if an earlier batch has left such files

With directories of their own, `check_imports_work` refuses a judge that would import the
project's `solution.py`.
"""

from __future__ import annotations

import fnmatch
import glob
import os
import re
import shlex
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.batch.directories.records import RECORDS_DIR, append_note
from maxwell.config.batches import INDEX_VARIABLE
from maxwell.config.escalation import ATTEMPT
from maxwell.config.tasks import VARIABLE_PREFIX, variable_name
from maxwell.config.variants import changing_names
from maxwell.errors import ConfigError
from maxwell.records.function_command import function_of
from maxwell.runtimes.command.judge_only import real
from maxwell.runtimes.command.own_files.named_paths import (
    FILE_NAME,
    UNKNOWN,
    NamedPaths,
    is_answer_key,
    paths_of_code,
    shape,
)
from maxwell.runtimes.command.own_files.ownership import TEST_RUNNER, Ownership, strings_of
from maxwell.runtimes.command.python_modules import read_text

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from maxwell.config.schema import ProcessConfig
    from maxwell.config.tasks import TaskTemplate

_WORK_FILE: Final = "work"
_PROJECT_FILE: Final = re.compile(r"README|requirements|package\b|main\.py")
"""Such a file may match `{id}.txt` or the like by chance."""
_COLLECTION: Final = re.compile(r"cache|\.(db|jsonl|lock|log|ndjson|sqlite3?)$")
_ONE_ANSWER: Final = re.compile(r"(^|/)(answer|solution)\.\w+$")
_APPEND: Final = re.compile(r"""open\(.*["']a[bt+]*["']""")
_SCRATCH: Final = re.compile(r"(^|/)\.?(cache|logs?|te?mp)/[^/]+$")


def workdir_option(tasks: TaskTemplate | None) -> str:
    """Returns the option that gives each attempt a directory."""
    if tasks is None:
        return "`mkdir work` and --workdir work"
    names = [tasks.id_column or "id", *changing_names(tasks.vary), ATTEMPT]
    placeholders = (f"{{{name}}}" for name in dict.fromkeys(names))
    return f"--workdir {shlex.quote('/'.join(['work', *placeholders]))}"


def check_unshared(job: ProcessConfig, tasks: TaskTemplate) -> None:
    """Raises `ConfigError` (MX1009) if one row of a task could be judged on another's file."""
    if not (names := changing_names(tasks.vary)):  # The columns that tell a task's rows apart.
        return
    files = _template_files(job, tasks)
    has_own_directories = bool(tasks.folder or job.attempts_folder)
    for name in sorted(_work_files(files, names)):
        if has_own_directories and not _is_outside(name, files):
            continue
        name = re.sub(rf"\$\{{{VARIABLE_PREFIX}(\w+)\}}", lambda m: f"{{{m[1].lower()}}}", name)
        placeholders = " and ".join(f"{{{one}}}" for one in names)
        hint = f"put {placeholders} in the file's name"
        if not os.path.isabs(name):
            hint = f"give each attempt a directory with {workdir_option(tasks)}, or {hint}"
        problem = f"variants or repetitions would share {name}, and be judged on each other's work"
        raise ConfigError(f"judge: {problem}", code="MX1009", hint=hint)


def check_not_overwritten(job: ProcessConfig, tasks: TaskTemplate, row: Sequence[str]) -> None:
    """Raises `ConfigError` (MX1009) if a task could replace a file that another is judged on.

    The `row` of the first task, if there is one, may ask for that file.
    """
    if job.parallel == 1 or tasks.folder or job.attempts_folder:
        return
    files = _template_files(job, tasks)
    name = _overwritten_file(files) or _asked_file(files_of_row(job, tasks, row) if row else files)
    if name:
        raise ConfigError(
            f"judge: tasks that run at once would share {name}, and be judged on each other's work",
            code="MX1009",
            hint=f"give each attempt a directory with {workdir_option(tasks)}, or run one at a "
            "time with --parallel 1",
        )


def check_work_is_kept(job: ProcessConfig, tasks: TaskTemplate, overwritten: str) -> None:
    """Raises `ConfigError` (MX1009) if a new judge would see only the last attempt's file.

    `overwritten` is a file that the attempts were observed to replace, or empty.
    """
    if tasks.folder or job.attempts_folder:
        return
    files = _template_files(job, tasks)
    is_read = overwritten and files.is_named_by_judge(Path(overwritten))
    if name := overwritten if is_read else _overwritten_file(files):
        raise ConfigError(
            f"judge: cannot judge the attempts again, because each has overwritten {name}",
            code="MX1009",
            hint=f"restore the judge, or run a new batch with {workdir_option(tasks)}",
        )


def check_imports_work(job: ProcessConfig, tasks: TaskTemplate, row: Sequence[str]) -> None:
    """Raises `ConfigError` (MX1015) if a module beside the judge would hide each attempt's own.

    A trial by hand leaves such a file. A sandbox shows the attempt's in its place.
    """
    if not tasks.folder or job.confine or job.vm:
        return
    files = files_of_row(job, tasks, row) if row else _template_files(job, tasks)
    home = files.judge_home
    modules = paths_of_code(files.own_judge_code).modules  # `python -c` looks in the attempt's.
    imported = {f"{module}.py" for module in modules} - files.judge_paths.read
    old = sorted(home / name for name in imported if (home / name).exists() and name in files.work)
    if not old or any("sys.path.insert" in read_text(one) for one in files.judge_code):
        return
    if TEST_RUNNER.search(job.judge) and not re.search(rf"{re.escape(str(home))}|\.\./", job.judge):
        return  # It runs the tests in the attempt's directory.
    raise ConfigError(
        f"judge: it would import {old[0]} instead of the file that each attempt writes",
        code="MX1015",
        hint="move that file away, and put `PYTHONPATH=.` before the judge's command",
    )


def is_collection(name: str, files: Ownership) -> bool:
    """Returns whether tasks seem to add to a file, so that they can share it."""
    job, command = files.job, files.command_paths
    if _ONE_ANSWER.search(name):
        return False
    if name in command.written or _COLLECTION.search(name):
        return name not in command.replaced | command.copied
    function = function_of(job.command)
    code = map(Path, function.sources().files) if function else files.command_code
    is_named = name in strings_of(job.command, command.read)
    return is_named and any(_APPEND.search(read_text(one)) for one in code)


def _asked_file(files: Ownership) -> str:
    """Returns a missing file that the judge certainly opens, and that the job is told about."""
    judge = files.judge_paths
    names = [
        name
        for name in judge.opened - judge.written
        if not (UNKNOWN.search(name) or os.path.lexists(files.folder / name))
        if files.is_asked_for(name) and not is_collection(name, files)
    ]
    return "" if not names or _changes_directory(judge, files.judge_code) else min(names)


def _changes_directory(paths: NamedPaths, code: Iterable[Path]) -> bool:
    return "cd" in paths.programs or any("chdir(" in read_text(one) for one in code)


def _overwritten_file(files: Ownership) -> str:
    """Returns a file that the judge reads and that every job replaces; empty if there is none."""
    command, judge = files.command_paths, files.judge_paths
    if _changes_directory(command, files.command_code):
        return ""
    read = {*judge.read, *(f"{module}.py" for module in judge.modules)} - judge.written
    shared = (name for name in read & command.replaced if not name.isdecimal())  # As in `>&2`.
    return min((n for n in shared if not (UNKNOWN.search(n) or n.startswith("/dev/"))), default="")


def check_no_earlier_work(
    job: ProcessConfig, tasks: TaskTemplate, rows: Sequence[Sequence[str]]
) -> None:
    """Refuses a new batch whose judge would find an earlier batch's work in a shared directory.

    Such work looks like an input. So each batch notes the paths, with a task's value in them, that
    its judge reads and that do not exist yet. `LeftoverWatch` adds those that its jobs write.

    Raises:
        ConfigError: MX1015.
    """
    if not job.judge or tasks.folder or job.attempts_folder or job.folder in (None, real("/")):
        return
    files = _template_files(job, tasks)
    notes = files.folder / RECORDS_DIR / _WORK_FILE
    known = read_text(notes).splitlines()
    noted: list[str] = []
    for name in sorted({*_judged_paths(files, files_of_row(job, tasks, rows[0]))}):
        if shape(name) == "*" or is_answer_key(name):
            continue
        exists = any(_existing(name, files))
        if exists and shape(name) in known:
            raise ConfigError(
                f"judge: it would read an earlier batch's work in {files.folder / shape(name)}",
                code="MX1015",
                hint=f"give each attempt a directory with {workdir_option(tasks)}, or move those "
                f"files away; if they are inputs, delete {notes}",
            )
        if not exists:
            noted.append(name)
    note_work(files.folder, noted)


def note_work(folder: Path, names: Iterable[str]) -> None:
    """Notes paths from a shared directory at which a batch leaves its work."""
    known = read_text(folder / RECORDS_DIR / _WORK_FILE).splitlines()
    if new := sorted({*map(shape, names)}.difference(known)):
        with suppress(OSError):  # No job can write there either.
            append_note(folder, _WORK_FILE, "".join(f"{name}\n" for name in new))


def _judged_paths(files: Ownership, of_row: Ownership) -> Iterator[str]:
    """Yields the paths of each task that the judge's command names, or its scripts and the job."""
    command = NamedPaths(files.judge_command)
    names = command.read - command.written
    yield from (name for name in names if VARIABLE_PREFIX in name and _is_file(name, command))
    judge, agent = of_row.judge_paths, files.command_paths
    read = [*map(shape, strings_of(files.job.judge, judge.read - judge.written))]
    for name in filter(UNKNOWN.search, strings_of(files.job.command, agent.read | agent.written)):
        may_be_work = _is_file(name, command) and not (UNKNOWN.match(name) or _SCRATCH.search(name))
        if may_be_work and fnmatch.filter(read, shape(name)):
            yield name


def _template_files(job: ProcessConfig, tasks: TaskTemplate) -> Ownership:
    """Returns the paths that any task names, with `{column}` in place of each of its values."""
    return files_of_row(job, tasks, [f"{{{column}}}" for column in tasks.columns])


def files_of_row(job: ProcessConfig, tasks: TaskTemplate, row: Sequence[str]) -> Ownership:
    """Returns the paths that a job would name if it had the values of a `row`."""
    return Ownership(replace(job, env=tuple(tasks.environment(dict(job.env), row).items())))


def _is_file(name: str, command: NamedPaths) -> bool:
    return name in command.opened or bool(FILE_NAME.fullmatch(UNKNOWN.sub("x", name)))


def _is_outside(name: str, files: Ownership) -> bool:
    """Returns whether a path leads to the same file from the directories of all attempts."""
    if not os.path.isabs(name):
        return False
    return not files.job.confine or files.is_writable(real(shape(name).partition("*")[0]))


def _work_files(files: Ownership, names: Sequence[str]) -> Iterator[str]:
    """Yields the paths that the judge reads, that jobs write, and that lack a column of `names`."""
    command = NamedPaths(files.judge_command)  # Only the judge's command line, without its scripts.
    if "cd" in command.programs:  # Relative paths could then lead anywhere.
        return
    written = {*map(shape, files.command_paths.written)}
    for name in command.read:
        has_other_variable = any(VARIABLE_PREFIX not in one for one in re.findall(r"\$\S+", name))
        if has_other_variable or _tells_apart(name, names) or name.startswith("/dev/"):
            continue
        is_written = shape(name) in written or name in command.written
        if is_written or (_is_file(name, command) and not any(_existing(name, files))):
            yield name
    # Now its scripts. If they mention the variant, a computed path may differ for each, and passes.
    text = "\n".join([files.judge_command[-1], *map(read_text, files.judge_code)])
    may_choose = _tells_apart(text, names)
    modules = (f"{module}.py" for module in files.judge_paths.modules)
    for name in {*files.judge_paths.read, *modules} - command.read:
        is_fixed = not UNKNOWN.search(name) and name not in files.judge_paths.written
        if shape(name) in written - {"*", "/dev/null"} and (is_fixed or not may_choose):
            yield name


def _tells_apart(text: str, names: Sequence[str]) -> bool:
    return INDEX_VARIABLE in text or all(variable_name(name) in text for name in names)


def _existing(name: str, files: Ownership) -> Iterator[Path]:
    """A file that exists before the batch starts, and that no job visibly writes, is an input."""
    pattern = "*".join(map(glob.escape, shape(name).split("*")))
    roots = (files.folder, files.judge_home)
    found = (root / one for root in roots for one in glob.iglob(pattern, root_dir=root))
    if not pattern.startswith("*"):  # Otherwise, the code or the task list may match by chance.
        return found
    others = {*files.command_code, *files.judge_code, *map(real, files.job.judge_only_files)}
    return (path for path in found if path not in others and not _PROJECT_FILE.match(path.name))
