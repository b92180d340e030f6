"""Recognises the commands that run a Python script, module or console script.

`python_command` unwraps `sh -c`, follows a shebang line and parses Python's options. A *launcher*,
such as `uv run` or a pyenv shim, chooses the interpreter itself, and so gives a
`LaunchedCommand` for `launched_program` to complete. A string says why a command cannot be forked.
"""

from __future__ import annotations

import marshal
import os
import re
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from maxwell.runtimes.command.confine.interpreter import read_head
from maxwell.runtimes.command.handle import encode_text
from maxwell.runtimes.command.judge_script import JOIN_OUTPUT
from maxwell.runtimes.command.preload.interpreter.messages import Task
from maxwell.runtimes.command.preload.launchers import (
    PYTHON,
    LaunchedCommand,
    shim_command,
    uv_command,
)
from maxwell.runtimes.command.preload.simple_shell import simple_command

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

_NEEDS_SHELL: Final = "it needs a shell; run one Python command, without pipes or redirections"
_NOT_FOUND: Final = "its program was not found"
_OTHER_PROGRAM: Final = "its program is not Python or a Python script; run Python directly"
NOT_PYTHON: Final = (_NEEDS_SHELL, _NOT_FOUND, _OTHER_PROGRAM)
"""The results of `python_command` for a command that may have nothing to do with Python."""
_SHELLS: Final = ("sh", "/bin/sh", "/usr/bin/sh")
_HEAD_BYTES: Final = 4_096
_SHEBANG: Final = re.compile(r"#![ \t]*(\S+)[ \t]*(\S*)[ \t]*\n")
_LONG_SHEBANG: Final = re.compile(r"""#!/bin/sh\n'''exec' (["']?)(/[^"'$`\\\n]+)\1 "\$0" "\$@"\n""")
"""How pip and uv start a console script if the interpreter's path is long or has a space."""
_OPTION: Final = re.compile(r"-(?=.)([bBEIOPqsSu]*)(?:([cmWX])(.*))?", re.DOTALL)
_MARSHAL_VERSION: Final = 4
"""The newest that Python 3.10 reads."""
_X_OPTIONS: Final = ("faulthandler", "int_max_str_digits", "pycache_prefix", "utf8")


class PythonCommand(NamedTuple):
    """A command line, as its interpreter understands it."""

    interpreter: str
    """The absolute path, with the links that select a virtual environment."""
    options: tuple[str, ...]
    kind: Literal["script", "module", "code"]
    target: str
    arguments: tuple[str, ...]
    argv: tuple[str, ...]
    """The interpreter's whole command line."""
    environ: Mapping[str, str]
    derived_variables: frozenset[str] = frozenset()
    """The variables that a shell would have assigned from other variables or from columns."""
    joins_output: bool = False
    """Whether its stdout goes to its stderr, as a judge's does."""

    def fork_spec(self) -> bytes:
        task = Task(
            interpreter=encode_text(self.interpreter),
            kind=self.kind,
            target=encode_text(self.target),
            arguments=[*map(encode_text, self.arguments)],
            argv=[*map(encode_text, self.argv)],
            environ={encode_text(name): encode_text(value) for name, value in self.environ.items()},
            joins_output=self.joins_output,
        )
        return marshal.dumps(tuple(task), _MARSHAL_VERSION)


def python_command(
    argv: Sequence[str], environ: Mapping[str, str], cwd: str
) -> PythonCommand | LaunchedCommand | str:
    """Returns the Python program that a command runs, or why it cannot be forked."""
    if argv[0] not in _SHELLS or len(argv) < 3 or argv[1] != "-c":
        return _program(argv, environ, cwd)
    simple = simple_command(argv[2].removeprefix(JOIN_OUTPUT), environ)
    if simple is None:
        return _NEEDS_SHELL
    command = _program(simple.argv, {**environ, **simple.assigned}, cwd)
    if isinstance(command, str):
        return command
    is_judge = argv[2].startswith(JOIN_OUTPUT)
    return command._replace(derived_variables=frozenset(simple.derived), joins_output=is_judge)


def launched_program(
    command: LaunchedCommand, interpreter: str, environ: Mapping[str, str], cwd: str
) -> PythonCommand | str:
    """Returns what a launcher would run, given the interpreter and variables that it chooses."""
    found = _program([command.program or interpreter, *command.arguments], environ, cwd)
    if isinstance(found, PythonCommand):
        derived, joins_output = command.derived_variables, command.joins_output
        return found._replace(derived_variables=derived, joins_output=joins_output)
    return found if isinstance(found, str) else "its launcher runs another launcher"


def _program(
    argv: Sequence[str], environ: Mapping[str, str], cwd: str
) -> PythonCommand | LaunchedCommand | str:
    path = _find(argv[0], environ, cwd)
    if path is None:
        return _NOT_FOUND
    if os.path.basename(path) == "uv":
        return uv_command(os.path.join(cwd, path), argv[1:], environ, cwd)
    if not _is_named_python(path):
        head = _head(script := os.path.join(cwd, path))
        if shim := shim_command(script, head, argv[1:], environ):
            return shim
        interpreter = _interpreter_of(head)
        if not interpreter or not _is_named_python(interpreter[0]):
            return _OTHER_PROGRAM
        argv = [*interpreter, path, *argv[1:]]
        path = _find(argv[0], environ, cwd)
        if path is None:
            return "its interpreter was not found"
    if not os.path.isabs(path):
        path = os.path.join(os.path.realpath(cwd), path)
    if not (head := _head(path)).startswith("\x7fELF"):
        reason = f"{path} is a wrapper; name the interpreter that `sys.executable` shows"
        return shim_command(path, head, argv[1:], environ) or reason
    return _read_options(os.path.normpath(path), argv, environ)


def _is_named_python(path: str) -> bool:
    return PYTHON.fullmatch(os.path.basename(path)) is not None


def _find(name: str, environ: Mapping[str, str], cwd: str) -> str | None:
    """Returns the path that `execvp` would use in `cwd`."""
    directories = [""] if "/" in name else environ.get("PATH", os.defpath).split(":")
    for directory in directories:
        path = os.path.join(cwd, directory, name)
        if os.path.isfile(path) and os.access(path, os.X_OK):
            return os.path.join(directory, name)
    return None


def _head(path: str) -> str:
    try:
        return read_head(path, _HEAD_BYTES).decode(errors="replace")
    except OSError:
        return ""


def _interpreter_of(head: str) -> list[str]:
    """Returns the words that a script's first line puts before its path."""
    if found := _LONG_SHEBANG.match(head):
        return [found[2]]
    if not (found := _SHEBANG.match(head)):
        return []
    words = [word for word in found.groups() if word]
    return words[1:] if os.path.basename(words[0]) == "env" else words


def _read_options(
    interpreter: str, argv: Sequence[str], environ: Mapping[str, str]
) -> PythonCommand | str:
    options: list[str] = []
    words = iter(argv[1:])

    def command(kind: Literal["script", "module", "code"], target: str) -> PythonCommand:
        return PythonCommand(
            interpreter, tuple(options), kind, target, tuple(words), tuple(argv), environ
        )

    for word in words:
        if not word.startswith("-"):
            return command("script", word)
        if not (found := _OPTION.fullmatch(word)):
            return f"a fork cannot follow Python's option {word[:20]}"
        switches, letter, value = found.groups()
        if switches:
            options.append(f"-{switches}")
        if not letter:
            continue
        if not (value := value or next(words, "")):
            break
        if letter in "cm":
            return command("code" if letter == "c" else "module", value)
        if letter == "X" and not value.startswith(_X_OPTIONS):
            return f"a fork cannot follow Python's option -X {value[:20]}"
        options += [f"-{letter}", value]
    return "it names no script or module"
