"""Recognises a JSON object that holds a whole table, which would otherwise run as one task."""

from __future__ import annotations

import json
from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.client.task_lists.json_values import JSON_HINT
from maxwell.client.task_lists.rows import LINE_LENGTH_MAX, TEXT_COLUMN, task_error
from maxwell.config.tasks import COLUMNS_MAX

if TYPE_CHECKING:
    from maxwell.client.task_lists.rows import Reading
    from maxwell.client.task_lists.text import Text

type _Json = dict[str, _Json] | list[_Json] | str | float | None
_SINGLE_VALUED: Final = frozenset({"id", "task_id", "instance_id", "task", "prompt", "question"})
"""The columns in which one task does not have several values."""


def check_layout(text: Text, name: str, reading: Reading, *, is_json: bool) -> None:
    """Raises `ConfigError` if a file is a table in one object, or warns if it may be one task.

    Args:
        is_json: false if each line would be read as text, which the job may want.
    """
    if text.first_character != "{" or (not is_json and reading.is_used(TEXT_COLUMN)):
        return
    try:
        if text.length > LINE_LENGTH_MAX:
            msgspec.json.decode(text.json(), type=msgspec.Raw)  # It builds nothing.
            whole = None
        else:
            whole = json.load(text.open())
    except ValueError, msgspec.DecodeError, RecursionError:
        return  # Several lines of JSON end here.
    spans_lines = whole is not None and "\n" in text.open().read().strip()
    if whole is None or (spans_lines and is_json) or _is_table(whole, reading):
        raise task_error(name, "expected an array of tasks, found one JSON object", JSON_HINT)
    if is_json and (_may_be_columns(whole) or set(_inner_names(whole)) - whole.keys()):
        reading.warn(f"the list has one task, a JSON object; to run several, {JSON_HINT}")


def _is_table(whole: dict[str, _Json], reading: Reading) -> bool:
    """Returns whether an object is unlikely to be one task."""
    if isinstance(whole.get("0"), dict):  # It has an object for each row.
        return True
    if _may_be_columns(whole):
        is_numbered = any(isinstance(column, dict) and "0" in column for column in whole.values())
        if is_numbered or (len(whole) > 1 and _SINGLE_VALUED & {key.lower() for key in whole}):
            return True
    inner = (name for name in _inner_names(whole) if name not in whole)
    used = filter(reading.is_used, islice(inner, COLUMNS_MAX))
    return any(name not in reading.provided for name in used)


def _may_be_columns(whole: dict[str, _Json]) -> bool:
    """Returns whether all values are objects with the same keys, or arrays of the same length."""
    match list(whole.values()):
        case [dict() as first, *others]:
            return all(isinstance(one, dict) and one.keys() == first.keys() for one in others)
        case [[str() | int() | float(), *_] as first, *others]:
            return all(isinstance(one, list) and len(one) == len(first) for one in others)
        case _:
            return False


def _inner_names(value: _Json, depth: int = 4) -> list[str]:
    """Returns what would name the columns if the tasks were somewhere inside a value."""
    match value:
        case {"columns": [*names], "data": [list(), *_]}:
            return [*map(str, names)]
        case dict() if depth:
            inner = (name for item in value.values() for name in _inner_names(item, depth - 1))
            return [*dict.fromkeys([*inner, *value])]
        case [dict() as first, *_]:
            return [*first]
        case [str(), *_]:
            return [TEXT_COLUMN]
        case _:
            return []
