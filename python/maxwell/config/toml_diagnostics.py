"""Adds the faulty line and a hint to the syntax errors of `tomllib`."""

from __future__ import annotations

import unicodedata
from tomllib import TOMLDecodeError
from typing import Final, NamedTuple

from maxwell.config.toml_line_numbers import unterminated_string_line

_QUOTES: Final = "“”„‟‘’‚‛«»‹›″′´"
_BACKSLASH_HINT: Final = "use single quotes to preserve backslashes: 'a\\b'"
_NUMBER_HINT: Final = (
    'put a quantity in quotes, as in "5 J", and write a number without a comma or a leading zero, '
    "as in 0.5, or 0o027 for octal"
)
_HINTS: Final = {
    "Invalid value": 'put text in quotes, as in "text", and write true or false in lower case',
    "Expected newline": _NUMBER_HINT,
    "Invalid hex value": _BACKSLASH_HINT,
    "Unescaped": _BACKSLASH_HINT,
}
"""Hints by the start of the parser's message. They quote no value, which may be a secret."""
_SHOWN_MAX: Final = 64


class Diagnosis(NamedTuple):
    """A syntax error's line number, description and suggested fix."""

    line: int | None
    text: str
    hint: str | None


def find_cause(text: str, error: Exception) -> Diagnosis:
    """Diagnoses the error that `tomllib` raised for `text`."""
    if isinstance(error, RecursionError):
        return Diagnosis(None, "lists or tables nested too deeply", None)
    if not isinstance(error, TOMLDecodeError):
        return Diagnosis(None, str(error), None)
    message, is_at_end = error.msg, error.pos >= len(error.doc)
    opened = unterminated_string_line(text)
    number = (opened or text.rstrip().count("\n") + 1) if is_at_end else error.lineno
    line = text.split("\n")[number - 1]
    column = len(line) + 1 if is_at_end else error.colno
    char = line[column - 1 : column] or "\n"
    if line.lstrip().startswith(("```", "~~~")):
        reason, hint = "unexpected Markdown code fence", "delete the opening and closing fences"
    elif char in _QUOTES:
        reason, hint = f"unexpected typographic quote {char}", 'use straight quotes: "text"'
    elif not char.isascii() and not char.isprintable():
        name = unicodedata.name(char, "invisible character").lower()
        reason = f"unexpected {name} (U+{ord(char):04X}) in column {column}"
        hint = "replace it with a regular space"
    elif number == opened:
        reason, hint = "missing quote", None
    else:
        reason = f"{message[0].lower()}{message[1:]} in column {column}"
        hints = (hint for start, hint in _HINTS.items() if message.startswith(start))
        hint = next(hints, _NUMBER_HINT if char.isdigit() else None)
    return Diagnosis(number, f"{reason}: {_truncate(line)}", hint)


def _truncate(text: str) -> str:
    flat = text.strip()
    return flat if len(flat) <= _SHOWN_MAX else flat[:_SHOWN_MAX] + "…"
