"""Finds the line numbers of TOML tables and keys for error messages.

`tomllib` does not record positions. This single-pass scanner assumes valid TOML and parses only
enough to locate tables and keys.
"""

from __future__ import annotations

import re
from typing import Final

KEY_PARTS_MAX: Final = 8
"""Limit on the parts of a dotted key, since `tomllib`'s memory use is quadratic in their number. A
fleet file needs four.
"""

_BASIC: Final = r'"(?>[^"\\\n]|\\.)*+"'
_LITERAL: Final = r"'[^'\n]*+'"
_PART: Final = rf"(?:[A-Za-z0-9_-]++|{_BASIC}|{_LITERAL})"
_KEY: Final = rf"{_PART}(?>[ \t]*+\.[ \t]*+{_PART})*+"
_STRING: Final = (
    r'"""(?>[^"\\]|\\[\s\S]|"{1,2}+(?!"))*+"{3,5}+'
    r"|'''(?>[^']|'{1,2}+(?!'))*+'{3,5}+"
    rf"|{_BASIC}|{_LITERAL}"
)
_PARTS: Final = re.compile(_PART)
_STATEMENT: Final = re.compile(
    rf"[ \t]*+(?:(\[\[?+)[ \t]*+({_KEY})|({_KEY})[ \t]*+=|(?:#[^\n]*+)?)"
)
_REST: Final = re.compile(rf"(?>[^\"'#\[\]{{}}\n]++|{_STRING}|#[^\n]*+)*+")
"""Matches a value up to the next bracket or newline."""
_UNCLOSED: Final = r"""(?:\"{3}|'{3})[\s\S]*+|["'][^\n]*+"""
_TOKENS: Final = re.compile(
    rf"((?>{_PART}[ \t]*+\.[ \t]*+){{{KEY_PARTS_MAX}}}+)"
    rf"|{_STRING}|({_UNCLOSED})|#[^\n]*+|[A-Za-z0-9_-]++"
)
"""Matches overly deep keys, strings, unterminated strings, comments and bare words, even in invalid
TOML.
"""
_BASE_PREFIX: Final = rf"{_STRING}|#[^\n]*+|(=[ \t]*+0[box])"

KeyPath = tuple[str, int, str]
"""Table name, index in its array of tables, and key (empty for the table itself)."""


def deep_key_line(text: str) -> int | None:
    """Returns the line of the first key with more than `KEY_PARTS_MAX` parts, or None."""
    if all(line.count(".") < KEY_PARTS_MAX for line in text.split("\n")):
        return None
    return _line_of(text, 1)


def unterminated_string_line(text: str) -> int | None:
    """Returns the line where the first unterminated string starts, or None."""
    return _line_of(text, 2)


def mark_prefixed_integers(text: str) -> str:
    """Changes each value with a base prefix, because `tomllib` does not record an integer's base.

    >>> mark_prefixed_integers("a = { b = 0o77, c = 77, d = '= 0o77' }")
    "a = { b = 0o177, c = 77, d = '= 0o77' }"
    """
    return re.sub(_BASE_PREFIX, lambda match: f"{match[0]}1" if match[1] else match[0], text)


def _line_of(text: str, group: int) -> int | None:
    found = next((match for match in _TOKENS.finditer(text) if match[group]), None)
    return None if found is None else text.count("\n", 0, found.start()) + 1


def find_key_lines(text: str) -> dict[KeyPath, int]:
    r"""Maps each TOML table and key to the line of its first occurrence.

    >>> find_key_lines('[node]\nseed = 7\n[[process]]\nname = "p"\n')["process", 0, "name"]
    4
    """
    key_lines: dict[KeyPath, int] = {}
    counts: dict[str, int] = {}
    header: list[str] = []
    offset, line = 0, 1
    while offset < len(text):
        statement = _STATEMENT.match(text, offset)
        assert statement is not None, "BUG: the pattern must match the empty string; please report"
        opening, table, key = statement.groups()
        if table is not None:
            header = _parts(table)
            if opening == "[[" and len(header) == 1:
                counts[header[0]] = counts.get(header[0], -1) + 1
        path = header if key is None else [*header, *_parts(key)]
        if table is not None or key is not None:
            name, index = path[0], counts.get(path[0], 0)
            key_lines.setdefault((name, index, ""), line)
            if len(path) > 1:
                key_lines.setdefault((name, index, path[1]), line)
        end = _end_of_value(text, statement.end())
        line += text.count("\n", offset, end)
        offset = end
    return key_lines


def _end_of_value(text: str, offset: int) -> int:
    """Returns the offset of the first line after a possibly multi-line value."""
    depth = 0
    while True:
        rest = _REST.match(text, offset)
        assert rest is not None, "BUG: the pattern must match the empty string; please report"
        offset = rest.end() + 1
        found = text[offset - 1 : offset]
        if found in ("[", "{"):
            depth += 1
        elif found in ("]", "}"):
            depth -= 1
        elif not found or (found == "\n" and depth <= 0):
            return offset


def _parts(key: str) -> list[str]:
    """Splits a dotted key into its parts without decoding escapes."""
    return [part[1:-1] if part[0] in "\"'" else part for part in _PARTS.findall(key)]
