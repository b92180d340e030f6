"""Recognises structured files that are unlikely to be meant as one prompt per line."""

from __future__ import annotations

import csv
import io
import re
from contextlib import suppress
from itertools import islice
from typing import Final, cast

import msgspec

_DELIMITERS: Final = ("\t", ",", ";", "|")
_TABLE_SUFFIXES: Final = (".csv", ".tsv")
_ROWS_MAX: Final = 20
"""Rows examined; enough to tell columns from commas in sentences."""
_HEADINGS: Final = frozenset({"prompt", "prompts", "question", "questions", "instruction"})
"""A first line that consists of one of these is a header."""
_COLUMNS: Final = _HEADINGS | {"id", "text", "input", "query", "content", "message", "messages"}
_COLUMN_NAME: Final = re.compile(r"#|(?:[^\W\d][\w.:/-]*+(?: [\w.:/-]++){0,2})?")
"""`#`, nothing, or up to three words, as in `task id`."""
_WORD: Final = re.compile(r"[^\W\d][\w-]*+")
_JSON_OPENING: Final = re.compile(r'\[\s*+\{?|\{|\[\s*+(?:".*"|\{\s*+".*),')
"""The first line of a JSON value that has more lines, such as `{`, `[{` or `["a",`."""


def describe_structure(text: str, suffix: str) -> str | None:
    r"""Returns the kind of table or JSON document that a file resembles, or None.

    Without a table's `suffix`, this is a guess from the content.

    >>> describe_structure("id,prompt\n1,Why?", "")
    'a CSV table'
    >>> describe_structure("Hello, world\nGoodbye, world", ".txt")
    """
    if suffix.lower() in _TABLE_SUFFIXES:
        return f"a {suffix[1:].upper()} table"
    text = text.lstrip("\n ")
    first = text.partition("\n")[0].strip()
    if _JSON_OPENING.fullmatch(first) or _is_array(text, (str, dict, list)):
        return "a JSON array" if first.startswith("[") else "a JSON object on several lines"
    if _is_array(first, (dict,)):
        return "a JSON array"
    for delimiter in _DELIMITERS:
        if _is_table(text, delimiter):
            return "a TSV table" if delimiter == "\t" and "\t" in first else "a CSV table"
    return None


def _is_array(text: str, item_types: tuple[type, ...]) -> bool:
    if not text.startswith("["):
        return False
    try:
        items = cast("list[object]", msgspec.json.decode(text))
    except msgspec.DecodeError, RecursionError:
        return False
    return all(isinstance(item, item_types) for item in items)


def _is_table(text: str, delimiter: str) -> bool:
    """Returns whether `text` starts with a header."""
    rows = _read_rows(text, delimiter)
    if not rows:
        return False
    header, *body = rows
    names = [cell.strip().lower() for cell in header]
    if len(header) == 1:
        return bool(body) and names[0] in _HEADINGS
    is_rectangular = bool(body) and all(len(row) == len(header) for row in body)
    # A sentence has a space after each comma.
    is_prose = all(cell.startswith(" ") for cell in header[1:])
    if is_rectangular and header[0] == "" and body[0][0] == "0":  # The index column of pandas.
        return True
    if not all(map(_COLUMN_NAME.fullmatch, names)):
        return False
    if not _COLUMNS.isdisjoint(names):
        return is_rectangular or not is_prose
    # Unknown names form a header only above rows that are not lists of words themselves.
    is_word_list = all(_WORD.fullmatch(cell) for row in body for cell in row)
    return is_rectangular and all(map(_WORD.fullmatch, header)) and not is_word_list


def _read_rows(text: str, delimiter: str) -> list[list[str]]:
    """Returns the first rows that are not blank, up to any that cannot be parsed."""
    rows: list[list[str]] = []
    reader = csv.reader(io.StringIO(text), delimiter=delimiter)
    with suppress(csv.Error):  # A field exceeds the module's size limit.
        rows.extend(islice((row for row in reader if "".join(row).strip()), _ROWS_MAX))
    return rows
