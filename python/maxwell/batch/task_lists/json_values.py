"""Reads tasks from JSON: an array, or one value on each line."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Final

from maxwell.batch.task_lists.rows import (
    LINE_LENGTH_MAX,
    TEXT_COLUMN,
    JsonText,
    check_length,
    task_error,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

_DECODER: Final = json.JSONDecoder(parse_int=len, parse_float=len)
"""Does not convert numbers, because a task keeps their text."""
_TOKEN: Final = re.compile(r"\S|\Z")
_VALUE: Final = re.compile(r"[^\s,:]")
_HINT: Final = (
    "write one array of objects, or one complete object on each line; "
    "`jq .KEY` extracts an array from an object, "
    'and pandas writes one with to_json(orient="records")'
)


def array_items(text: str, name: str) -> Iterator[tuple[str, str]]:
    """Yields the place and the text of each item of an array, without decoding all of it."""
    start = _find(_TOKEN, text, text.index("[") + 1)
    line = 1
    counted_to = 0
    # The decoder sees only a window of the text, which bounds the memory for an oversized item.
    window = ""
    window_start = 0
    while not text.startswith("]", start):
        line += text.count("\n", counted_to, start)
        counted_to = start
        if not window or start - window_start > LINE_LENGTH_MAX:
            window = text[start : start + 2 * LINE_LENGTH_MAX]
            window_start = start
        try:
            _, end_in_window = _DECODER.raw_decode(window, start - window_start)
        except (ValueError, RecursionError) as error:
            is_last_window = window_start + len(window) == len(text)
            problem = "invalid JSON" if is_last_window else "invalid or large task"
            reason = getattr(error, "msg", error)
            raise task_error(f"{name}:{line}", f"{problem}: {reason}", _HINT) from error
        end = window_start + end_in_window
        yield f"{name}:{line}", text[start:end]
        start = _find(_TOKEN, text, end)
        if not text.startswith(",", start):
            break
        start = _find(_TOKEN, text, start + 1)
    if text[start:].strip() != "]":
        line += text.count("\n", counted_to, start)
        raise task_error(f"{name}:{line}", "invalid JSON: expected a comma or a final ]", _HINT)


def read_object(place: str, text: str) -> dict[str, str]:
    """Returns the strings of a JSON object, and the exact text of its other values.

    A null is empty. A lone string is the value of `task`.
    """
    if not text.startswith(("{", '"')):
        raise task_error(place, f"expected a JSON object or string, found {text[:40]!r}", _HINT)
    check_length(place, len(text), _HINT)
    try:
        whole = _DECODER.decode(text)
    except (ValueError, RecursionError) as error:
        raise task_error(place, f"invalid JSON: {error}", _HINT) from error
    if isinstance(whole, str):
        return {TEXT_COLUMN: whole}
    values: dict[str, str] = {}
    end = len("{")
    while (start := text.find('"', end)) > 0:
        key, end = _DECODER.raw_decode(text, start)
        if key in values:
            raise task_error(place, f"duplicate key {key[:80]!r}")
        start = _find(_VALUE, text, end)
        value, end = _DECODER.raw_decode(text, start)
        if not isinstance(value, str):
            value = JsonText("" if value is None else text[start:end])
        values[key] = value
    return values


def _find(pattern: re.Pattern[str], text: str, start: int) -> int:
    found = pattern.search(text, start)
    assert found is not None
    return found.start()
