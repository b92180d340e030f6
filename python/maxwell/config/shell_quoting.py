"""Passes a task's values to a shell script as text."""

from __future__ import annotations

import re
import shlex
from typing import TYPE_CHECKING, Final

from maxwell.config.tasks import variable_name

if TYPE_CHECKING:
    from collections.abc import Container

_PLACEHOLDER: Final = r"(?<!\$)\{([^{}'\"]+)\}"
_TOKEN: Final = re.compile(rf"""{_PLACEHOLDER}|\$\(|(?<!\S)\#|[\\'"()\n]""")


def with_variables(script: str, variables: Container[str]) -> str:
    """Replaces placeholders with quoted variables, so that the shell never parses a value.

    >>> with_variables("check {id} {other}", {"MAXWELL_TASK_ID"})
    'check "${MAXWELL_TASK_ID}" {other}'
    """
    return _scan(script, variables)[0]


def quoted_after(script: str, text: str) -> str:
    """Quotes text so that a shell reads it literally when it follows the start of a script."""
    closer, word = open_construct(script), shlex.quote(text)
    return f"{closer}{word}{closer}" if closer in {"'", '"'} and word != text else word


def open_construct(script: str) -> str:
    """Returns the character that closes the quote, comment or subshell open at a script's end."""
    return _scan(script, ())[1]


def _scan(script: str, variables: Container[str]) -> tuple[str, str]:
    """Returns the result of `with_variables`, and what closes the construct open at its end."""
    closers, escaped = [""], -1

    def convert(found: re.Match[str]) -> str:
        nonlocal escaped
        token, closer = found[0], closers[-1]
        if found.start() == escaped:
            return token
        if found[1] and (name := variable_name(found[1])) in variables:
            quote = closer if closer in {"'", '"'} else ""
            return f'{quote}"${{{ascii_variable(name)}}}"{quote}'
        if token == closer:
            closers.pop()
        elif closer in {"'", "\n"}:
            pass
        elif token == "\\":  # noqa: S105 - shell syntax
            escaped = found.end()
        elif token in ({"$("} if closer == '"' else {"$(", "(", "#", "'", '"'}):
            closers.append({"$(": ")", "(": ")", "#": "\n"}.get(token, token))
        return token

    return _TOKEN.sub(convert, script), closers[-1]


def ascii_variable(variable: str) -> str:
    """Returns a unique name that a shell can expand."""
    if variable.isascii():
        return variable
    return "".join(c if c.isascii() else f"u{ord(c):06x}" for c in variable)
