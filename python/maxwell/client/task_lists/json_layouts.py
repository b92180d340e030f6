"""Recognises a JSON object that holds a whole table, which would otherwise run as one task."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

import msgspec

from maxwell.client.task_lists.rows import LINE_LENGTH_MAX, TEXT_COLUMN, task_error
from maxwell.config.tasks import COLUMNS_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.client.task_lists.rows import Reading
    from maxwell.client.task_lists.text import Text

_Json: TypeAlias = "dict[str, _Json] | list[_Json] | str | float | None"
_DEPTH_MAX: Final = 3
_FIRST_ARRAY: Final = re.compile(r'"\s*:\s*\[\s*(?=\{)')
"""The start of an array of objects that is the value of a key."""
_SINGLE_VALUED: Final = frozenset({"id", "task_id", "instance_id", "task", "prompt", "question"})
"""The columns in which one task does not have several values."""
_RECORDS_HINT: Final = 'write an array of objects; in pandas, use to_json(orient="records")'


class _Layout(NamedTuple):
    description: str
    columns: list[str]
    hint: str = _RECORDS_HINT
    is_certain: bool = False
    """Whether the object cannot be one task, whichever columns the job names."""


def check_layout(text: Text, name: str, reading: Reading, *, is_json: bool) -> None:
    """Raises `ConfigError` if a file is a table in one object, or warns if it may be one task.

    Args:
        is_json: false if each line would be read as text, which the job may want.
    """
    if (whole := _only_object(text)) is None:
        return
    layouts = list(_layouts(whole))
    layouts.sort(key=lambda one: not any(map(reading.is_used, one.columns[:COLUMNS_MAX])))
    is_large_or_spans_lines = text.length > LINE_LENGTH_MAX or "\n" in text.open().read().strip()
    for layout in layouts:
        used = set(filter(reading.is_used, layout.columns[:COLUMNS_MAX])) - {*reading.provided}
        if is_json:
            is_table = layout.is_certain or is_large_or_spans_lines or used - whole.keys()
        else:
            is_table = used and not reading.is_used(TEXT_COLUMN)
        if is_table:
            problem = f"expected an array of tasks, found one object with {layout.description}"
            raise task_error(name, problem, layout.hint)
    if layouts and is_json:
        description, _, hint, _ = layouts[0]
        reading.warn(f"the list has one task, with {description}; to run several, {hint}")


def _only_object(text: Text) -> dict[str, _Json] | None:
    if text.first_character != "{":
        return None
    try:
        if text.length > LINE_LENGTH_MAX:
            return _outline(text)
        return json.load(text.open())
    except (ValueError, msgspec.DecodeError, RecursionError):
        return None


def _outline(text: Text) -> dict[str, _Json] | None:
    """Reduces an object that is too large to decode to the first item of its first array."""
    found = _FIRST_ARRAY.search(text.open().read(LINE_LENGTH_MAX))
    if found is None:
        return None
    msgspec.json.decode(text.json(), type=msgspec.Raw)  # It builds nothing; several lines fail.
    stream = text.open()
    head = stream.read(found.end())
    item, _ = json.JSONDecoder().raw_decode(stream.read(LINE_LENGTH_MAX))
    for depth in range(1, _DEPTH_MAX + 1):
        with suppress(ValueError):
            return json.loads(f"{head}{json.dumps(item)}]{'}' * depth}")
    return None


def _layouts(whole: dict[str, _Json]) -> Iterator[_Layout]:
    """Yields each way in which an object can be read as a table, the likeliest first."""
    match whole:
        case {"columns": [*names], "data": [list(), *_]}:
            yield _Layout("separate columns and data", [*map(str, names)])
        case _:
            pass
    has_single_valued_key = any(key.lower() in _SINGLE_VALUED for key in whole)
    objects = [value for value in whole.values() if isinstance(value, dict) and value]
    if objects and len(objects) == len(whole):
        labels = objects[0].keys()
        is_numbered = all(label.isdecimal() for label in labels)
        is_aligned = all(column.keys() == labels for column in objects)
        if is_aligned and (is_numbered or has_single_valued_key):
            is_certain = len(whole) > 1 or "0" in labels
            yield _Layout("an object for each column", [*whole], is_certain=is_certain)
        elif len(whole) > 1 or "0" in whole:
            yield _Layout("an object for each row or column", [*labels, *whole])
    arrays = [value for value in whole.values() if isinstance(value, list) and value]
    is_rectangular = len(arrays) == len(whole) and len({*map(len, arrays)}) == 1
    if is_rectangular and not all(isinstance(array[0], dict) for array in arrays):
        is_certain = has_single_valued_key and len(whole) > 1
        yield _Layout("an array for each column", [*whole], is_certain=is_certain)
    yield from _nested_arrays(whole, [])


def _nested_arrays(parent: dict[str, _Json], path: list[str]) -> Iterator[_Layout]:
    for key, value in parent.items():
        keys = [*path, key]
        match value:
            case [dict() as first, *_]:
                yield _wrapped(keys, [*first])
            case [str(), *_]:
                yield _wrapped(keys, [TEXT_COLUMN])
            case dict() if len(keys) < _DEPTH_MAX:
                yield from _nested_arrays(value, keys)
            case _:
                pass


def _wrapped(keys: list[str], columns: list[str]) -> _Layout:
    path = ".".join(keys)[:80]
    is_plain = all(key.isascii() and key.isidentifier() for key in keys)
    hint = f"extract the array with `jq .{path if is_plain else 'KEY'}`"
    return _Layout(f"an array under the key {path!r}", columns, hint)
