"""Expands a shell script that is one simple command, so that it can start without the shell."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

_NAME: Final = r"[A-Za-z_][A-Za-z0-9_]*+"
_VARIABLE: Final = re.compile(rf"\$(?:{_NAME}|\{{{_NAME}\}})")
_ESCAPE: Final = r"\\[^\n]"
_SEPARATOR: Final = r"[ \t](?>[ \t]|\\\n)*+"
_PART: Final = re.compile(
    rf"""
      [\w./:,=+@%-]++
    | '[^']*+'
    | " (?> [^"$`\\]++ | {_ESCAPE} | {_VARIABLE.pattern} )*+ "
    | {_ESCAPE}
    | {_VARIABLE.pattern}
    """,
    re.VERBOSE,
)
_WORD: Final = re.compile(rf"(?>{_PART.pattern})++", re.VERBOSE)
_COMMAND: Final = re.compile(rf"(?> {_WORD.pattern} (?>{_SEPARATOR}|\Z) )++", re.VERBOSE)
_IN_DOUBLE_QUOTES: Final = re.compile(rf"""\\[$`"\\]|{_VARIABLE.pattern}""")
_ASSIGNMENT: Final = re.compile(f"{_NAME}=")
_ONE_FIELD: Final = re.compile(r"[^\s*?\[\\]+")
"""A value that the shell neither splits nor matches against file names."""
_SHELL_VARIABLES: Final = frozenset({"IFS", "LINENO", "OLDPWD", "OPTIND", "PPID", "SHLVL", "_"})


class SimpleCommand(NamedTuple):
    """The words of a command, and the variables that are assigned before them."""

    argv: list[str]
    assigned: dict[str, str]
    derived: set[str]
    """The assigned variables whose value may come from another variable."""


class _NeedsShellError(Exception):
    """Only the shell can expand a word."""


def simple_command(script: str, environ: Mapping[str, str]) -> SimpleCommand | None:
    """Returns the command that `sh -c SCRIPT` executes, or None if the script does anything else.

    >>> simple_command('A=1 check "$B" c', {"B": "x y"})
    SimpleCommand(argv=['check', 'x y', 'c'], assigned={'A': '1'}, derived=set())
    """
    script = script.lstrip(" \t\n").rstrip("\n")
    if not _COMMAND.fullmatch(script):
        return None
    command = SimpleCommand([], {}, set())
    try:
        for word in _WORD.findall(script):
            if command.argv or not _ASSIGNMENT.match(word):
                command.argv.append(_expand(word, environ))
                continue
            name, _, value = word.partition("=")
            command.assigned[name] = _expand(value, {**environ, **command.assigned})
            if "$" in value:
                command.derived.add(name)
    except _NeedsShellError:
        return None
    if command.argv[:1] == ["exec"]:
        del command.argv[0]
    return command if command.argv else None


def _expand(word: str, environ: Mapping[str, str]) -> str:
    return "".join(_expand_part(part, environ) for part in _PART.findall(word))


def _expand_part(part: str, environ: Mapping[str, str]) -> str:
    match part[0]:
        case "'":
            return part[1:-1]
        case '"':
            return _IN_DOUBLE_QUOTES.sub(lambda found: _value(found[0], environ), part[1:-1])
        case "\\":
            return part[1]
        case "$":
            value = _value(part, environ)
            if not _ONE_FIELD.fullmatch(value):
                raise _NeedsShellError
            return value
        case _:
            return part


def _value(token: str, environ: Mapping[str, str]) -> str:
    """Returns an escaped character, or the value of a variable."""
    if token[0] == "\\":
        return token[1]
    name = token.strip("${}")
    if name in _SHELL_VARIABLES or name not in environ:  # A shell sets some variables itself.
        raise _NeedsShellError
    return environ[name]
