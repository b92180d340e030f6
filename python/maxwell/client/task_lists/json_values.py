"""Reads tasks from JSON: an array, or one value on each line."""

from __future__ import annotations

import json
import re
from typing import TYPE_CHECKING, Final

from maxwell.client.task_lists.rows import (
    LINE_LENGTH_MAX,
    TEXT_COLUMN,
    JsonText,
    check_length,
    task_error,
)
from maxwell.config.tasks import ROW_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import TextIO

_DECODER: Final = json.JSONDecoder(parse_int=len, parse_float=len)
"""Does not convert numbers, because a task keeps their text."""
_TOKEN: Final = re.compile(r"\S|\Z")
_VALUE: Final = re.compile(r"[^\s,:]")
JSON_HINT: Final = (
    "write one array of objects, or one complete object on each line; "
    "`jq .KEY` extracts an array from an object, "
    'and pandas writes one with to_json(orient="records")'
)


def array_items(stream: TextIO, name: str) -> Iterator[tuple[str, str]]:
    """Yields the place and the text of each item of an array, without decoding all of it."""
    # The decoder sees only a window of the text, which bounds the memory for an oversized item.
    window = ""
    start = 0
    line = 1

    def next_token(offset: int) -> str:
        """Moves `start` to the first character from an offset that is not white space."""
        nonlocal window, start, line
        while True:
            found = _find(_TOKEN, window, offset)
            line += window.count("\n", start, found)
            start = found
            if len(window) - start > ROW_BYTES_MAX or not (more := stream.read(ROW_BYTES_MAX)):
                return window[start : start + 1]
            window, start, offset = window[start:] + more, 0, 0

    next_token(0)
    mark = next_token(start + len("["))
    while mark != "]":
        try:
            _, end = _DECODER.raw_decode(window, start)
        except (ValueError, RecursionError) as error:
            if more := stream.read(max(0, start + 2 * LINE_LENGTH_MAX - len(window))):
                window += more
                continue
            problem = "invalid or large task" if stream.read(1) else "invalid JSON"
            reason = getattr(error, "msg", error)
            raise task_error(f"{name}:{line}", f"{problem}: {reason}", JSON_HINT) from error
        yield f"{name}:{line}", window[start:end]
        if (mark := next_token(end)) != ",":
            break
        mark = next_token(start + 1)
    place = f"{name}:{line}"
    if mark != "]" or next_token(start + 1):
        raise task_error(place, "invalid JSON: expected a comma or a final ]", JSON_HINT)


def read_object(place: str, text: str) -> dict[str, str]:
    """Returns the strings of a JSON object, and the exact text of its other values.

    A null is empty. A lone string is the value of `task`.
    """
    if not text.startswith(("{", '"')):
        raise task_error(place, f"expected a JSON object or string, found {text[:40]!r}", JSON_HINT)
    check_length(place, len(text), JSON_HINT)
    try:
        whole = _DECODER.decode(text)
    except (ValueError, RecursionError) as error:
        raise task_error(place, f"invalid JSON: {error}", JSON_HINT) from error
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
