"""Recognizes `uv run` and pyenv's shims, which choose an interpreter and its variables."""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

PYTHON: Final = re.compile(r"python[\d.]*t?")
LAUNCHER_VARIABLES: Final = re.compile(
    r"(UV|PYENV|XDG|CONDA)_.*|PATH|HOME|VIRTUAL_ENV|RUST_LOG|BASH_ENV"
)
"""The variables on which a launcher's choice may depend."""
_SHIM: Final = re.compile(r'/pyenv"? exec "\$program" "\$@"$', re.MULTILINE)
_NO_PROGRAM: Final = ("-c", "pass")
_UV_SWITCHES: Final = frozenset(
    {"--active", "--all-extras", "--all-groups", "--all-packages", "--compile-bytecode", "--exact",
     "--frozen", "--locked", "--managed-python", "--native-tls", "--no-config",
     "--no-default-groups", "--no-dev", "--no-editable", "--no-env-file", "--no-index",
     "--no-managed-python", "--no-progress", "--no-project", "--no-python-downloads",
     "--no-sources", "--no-sync", "--offline", "--only-dev", "--quiet", "--system-certs", "-q",
     "-qq"}
)  # fmt: skip
_UV_OPTIONS: Final = frozenset(
    {"--cache-dir", "--color", "--config-file", "--default-index", "--exclude-newer", "--extra",
     "--extra-index-url", "--find-links", "--group", "--index", "--index-url", "--link-mode",
     "--no-extra", "--no-group", "--only-group", "--package", "--prerelease", "--project",
     "--python", "--resolution", "--with", "--with-editable", "--with-requirements", "-p", "-w"}
)  # fmt: skip
"""Like the switches, they only select an environment. Others, such as `--env-file`, do more."""
_UV_PER_RUN: Final = ("UV_ENV_FILE", "UV_ISOLATED", "UV_WORKING_DIR", "UV_WORKING_DIRECTORY")


class LaunchedCommand(NamedTuple):
    """A command line whose interpreter is known only once its launcher has run."""

    probe: tuple[str, ...]
    """The launcher's command line for the same interpreter, without the task's arguments."""
    settings_files: tuple[str, ...]
    """The names that the launcher looks for in the working directory and its parents."""
    program: str
    """The program that the launcher starts, or "" for the interpreter."""
    arguments: tuple[str, ...]
    environ: Mapping[str, str]
    derived_variables: frozenset[str] = frozenset()
    joins_output: bool = False


def shim_command(
    path: str, head: str, arguments: Sequence[str], environ: Mapping[str, str]
) -> LaunchedCommand | None:
    """Returns the command of a pyenv shim, given the start of its file, or None for any other."""
    if not _SHIM.search(head):
        return None
    directory, name = os.path.split(path)
    program = "" if PYTHON.fullmatch(name) else name
    probe = (os.path.join(directory, "python") if program else path, *_NO_PROGRAM)
    if "PYENV_FILE_ARG" in head and any("/" in word for word in arguments):
        return None  # An old shim chooses the version from the script's directory.
    return LaunchedCommand(probe, (".python-version",), program, tuple(arguments), environ)


def uv_command(
    path: str, arguments: Sequence[str], environ: Mapping[str, str], cwd: str
) -> LaunchedCommand | str:
    """Returns the command that follows `uv run`, or why it cannot be forked."""
    for name in filter(environ.get, _UV_PER_RUN):
        return f"a fork cannot follow uv's {name}"
    launcher, words = [path], iter(arguments)
    has_run, kind = False, ""
    for word in words:
        option, has_value, value = word.partition("=")
        if option in _UV_OPTIONS:
            launcher += [option, _anchored(value if has_value else next(words, ""), cwd)]
        elif word in _UV_SWITCHES or (word == "run" and not has_run):
            launcher.append(word)
            has_run |= word == "run"
        elif not has_run:
            break
        elif word in ("-m", "--module", "-s", "--script"):
            kind = word.lstrip("-")[0]
        elif word == "--":
            return _uv_target(launcher, kind, [*words], environ, cwd)
        elif word.startswith("-"):
            return f"a fork cannot follow uv's option {option[:20]}"
        else:
            return _uv_target(launcher, kind, [word, *words], environ, cwd)
    return "uv runs no Python program"


def _anchored(value: str, cwd: str) -> str:
    """Makes a path that leaves `cwd` absolute, because the launcher may run in a parent."""
    return _absolute(value, cwd) if value.startswith("..") else value


def _absolute(path: str, cwd: str) -> str:
    return os.path.normpath(os.path.join(os.path.realpath(cwd), path))


def _uv_target(
    launcher: list[str], kind: str, argv: list[str], environ: Mapping[str, str], cwd: str
) -> LaunchedCommand | str:
    def command(probe: Sequence[str], program: str, arguments: Sequence[str]) -> LaunchedCommand:
        files = ("pyproject.toml", "uv.toml", ".venv", ".python-version")
        return LaunchedCommand((*launcher, *probe), files, program, tuple(arguments), environ)

    if not argv:
        return "uv runs no Python program"
    target, *arguments = argv
    if kind == "m":
        return command(("python", *_NO_PROGRAM), "", ["-m", *argv])
    if kind == "s" or target.endswith(".py"):
        # The script's place and its inline metadata select the environment.
        script = _absolute(target, cwd)
        if not os.path.isfile(script):
            return "its script was not found"
        return command(("--script", script) if kind else (script,), "", argv)
    if PYTHON.fullmatch(os.path.basename(target)):
        return command((_anchored(target, cwd), *_NO_PROGRAM), "", arguments)
    if os.path.isdir(os.path.join(cwd, target)):
        return "uv may run a directory"
    return command(("python", *_NO_PROGRAM), target, arguments)
