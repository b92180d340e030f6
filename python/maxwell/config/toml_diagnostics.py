"""Translates TOML syntax errors into actionable messages."""

from __future__ import annotations

import re
import unicodedata
from typing import Final, NamedTuple

from maxwell.config.toml_line_numbers import unterminated_string_line

_POSITION: Final = re.compile(r" \(at (?:line (\d+), column (\d+)|end of document)\)$")
_QUOTES: Final = "“”„‟‘’‚‛«»‹›″′´`"
_BOOLEAN_WORDS: Final = {"true": "true", "yes": "true", "on": "true"} | dict.fromkeys(
    ("false", "no", "off"), "false"
)
_LEADING_ZERO: Final = re.compile(r"(?<![\w-])([\w-]{1,64}+)[\"']?[ \t]*+=[ \t]*+0\Z")
"""Matches a line up to the first digit of a value, where `tomllib` stops if more digits follow."""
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
    position = _POSITION.search(str(error))
    if position is None:
        return Diagnosis(None, str(error), None)
    parser_message = str(error)[: position.start()]
    lines = text.split("\n")
    if position[1] is None:
        return _diagnose_eof(text, lines, parser_message)
    number, column = int(position[1]), int(position[2])
    line = lines[number - 1]
    reason, hint = _diagnose_line(line, column - 1, parser_message)
    return Diagnosis(number, f"{reason}: {_truncate(line)}", hint)


def _diagnose_eof(text: str, lines: list[str], parser_message: str) -> Diagnosis:
    """Diagnoses an error at end of input: an unterminated string or a bad last line."""
    opened = unterminated_string_line(text)
    if opened is not None:
        return Diagnosis(opened, f"missing closing quote: {_truncate(lines[opened - 1])}", None)
    last = max((n for n, line in enumerate(lines, start=1) if line.strip()), default=1)
    reason, hint = _diagnose_line(lines[last - 1], len(lines[last - 1]), parser_message)
    return Diagnosis(last, f"{reason}: {_truncate(lines[last - 1])}", hint)


def _diagnose_line(line: str, offset: int, parser_message: str) -> tuple[str, str | None]:
    """Returns a description and a hint for the syntax error at offset `offset` of a line."""
    if line.lstrip().startswith(("```", "~~~")):
        return "unexpected Markdown code fence", "delete the opening and closing fence lines"
    char, rest = line[offset : offset + 1], line[offset:].strip()
    key = line.partition("=")[0].strip()
    if char in _QUOTES and char:
        return f"unexpected typographic quote {char}", 'use straight quotes: "text"'
    if char and not char.isascii() and unicodedata.category(char) in {"Zs", "Zl", "Zp", "Cf"}:
        name = unicodedata.name(char, "invisible character").lower()
        return (
            f"unexpected {name} (U+{ord(char):04X}) in column {offset + 1}",
            "replace it with a regular space",
        )
    if "'\\n'" in parser_message:
        return "missing closing quote", None
    if "after a key" in parser_message and char == ":":
        value = line[offset + 1 :].strip()
        return (
            "expected '=' after the key, got ':'",
            f"write {_truncate(line[:offset])} = {_truncate(value)}" if value else None,
        )
    if parser_message.startswith("Cannot "):
        return "duplicate key or table", None
    if "hex value" in parser_message or "Unescaped" in parser_message:
        return "invalid escape sequence", "use single quotes to preserve backslashes: 'a\\b'"
    if "Invalid value" in parser_message:
        return _invalid_value(key, rest.partition("#")[0].strip())
    digits = re.match(r"[0-9]{1,20}+(?=\s*+(?:[,}#]|\Z))", line[offset:])
    if digits and (padded := _LEADING_ZERO.search(line, 0, offset)):
        return "leading zero in a number", _leading_zero_hint(padded[1], f"0{digits[0]}")
    if "newline or end" in parser_message:
        return _trailing_text(line, offset, key)
    return f"{parser_message} in column {offset + 1}", None


def _invalid_value(key: str, value: str) -> tuple[str, str | None]:
    """Diagnoses an invalid value after `=`."""
    if not value:
        return "missing value", None
    if value[-1] in "\"'":
        return "missing opening quote", None
    if value.lower() in _BOOLEAN_WORDS:
        return "invalid boolean", f"write {key} = {_BOOLEAN_WORDS[value.lower()]}"
    return "unquoted string", f'write {_truncate(key)} = "{_truncate(value)}"'


def _leading_zero_hint(key: str, digits: str) -> str:
    if key == "umask":
        from maxwell.config.umask import umask_hint

        return umask_hint(digits)
    return f"write {key} = {int(digits)}"


def _trailing_text(line: str, offset: int, key: str) -> tuple[str, str | None]:
    """Diagnoses trailing characters after a value."""
    value = line.partition("=")[2].partition("#")[0].strip()
    if re.fullmatch(r"[+-]?[0-9]+,[0-9]+", value):
        return "unexpected comma in a number", f"write {key} = {value.replace(',', '.')}"
    if re.fullmatch(r"[+-]?[0-9][0-9., _]*[^\W\d_]+", value):
        return "unquoted quantity", f'write {key} = "{value}"'
    return f"unexpected text after the value in column {offset + 1}", None


def _truncate(text: str) -> str:
    flat = text.strip()
    return flat if len(flat) <= _SHOWN_MAX else flat[:_SHOWN_MAX] + "…"
