"""Reads tasks from a DataFrame or a Series of pandas or polars, without importing either."""

# ruff: noqa: ANN401 - neither library's types are available

from __future__ import annotations

import base64
import json
import math
from collections.abc import Mapping
from datetime import date, time, timedelta
from decimal import Decimal
from numbers import Real
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

from maxwell.client.task_lists.rows import TEXT_COLUMN, JsonText, Row, size_error, task_error
from maxwell.config.batches import BATCH_COUNT_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.client.task_lists.rows import Reading

_EXACT_INTEGER_MAX: Final = 2**53
"""A larger float may not be the integer that it was made from."""
_NUMBERS: Final = (int, float, Real)
"""`Real` includes the others, but is several times slower to test."""


def is_frame(source: Any) -> bool:
    """Returns whether a value is a DataFrame, or a Series of anything but dicts."""
    if _is_series(source):
        return not any(isinstance(item, Mapping) for item in source.head(1))
    return _is_pandas(source) or _has(source, "get_columns")


def frame_rows(frame: Any, reading: Reading) -> Iterator[Row]:
    """Yields the header and the tasks. Each column keeps its own type."""
    if len(frame) > BATCH_COUNT_MAX:
        raise size_error("tasks")
    columns = _columns(frame, reading)
    yield Row("tasks", [name for name, _ in columns])
    cells = _pandas_cells if _is_pandas(frame) else _polars_cells
    for index, values in enumerate(zip(*(cells(column) for _, column in columns), strict=True)):
        place = f"tasks[{index}]"
        try:
            texts = [cell_text(value) for value in values]
        except (TypeError, ValueError, RecursionError) as error:
            raise task_error(place, f"a value cannot be written as text: {error}") from error
        yield Row(place, texts)


def _has(source: object, name: str) -> bool:
    """Asks the class, because a DataFrame also has its columns as attributes."""
    return hasattr(type(source), name)


def _is_pandas(source: object) -> bool:
    return _has(source, "iat")


def _is_series(source: object) -> bool:
    return _has(source, "to_frame") and (_is_pandas(source) or _has(source, "is_null"))


def _columns(frame: Any, reading: Reading) -> list[tuple[str, Any]]:
    """Returns the named levels of the index, and then the columns.

    A Series is a list of `task` values, so its name and its index count only if the job uses them.
    """
    levels: list[tuple[str, Any]] = []
    if _is_pandas(frame):
        for level, name in enumerate(frame.index.names):
            if name is not None:
                levels.append((str(name), frame.index.get_level_values(level)))
    if _is_series(frame):
        keeps_name = reading.is_used(str(frame.name)) and not reading.is_used(TEXT_COLUMN)
        columns = [(str(frame.name) if keeps_name else TEXT_COLUMN, frame)]
        levels = [(name, level) for name, level in levels if reading.is_used(name)]
    elif _is_pandas(frame):
        columns = [(str(name).strip(), column) for name, column in frame.items()]
    else:
        columns = [(column.name.strip(), column) for column in frame.get_columns()]
    names = {name for name, _ in columns}
    return [(name, level) for name, level in levels if name not in names] + columns


def _pandas_cells(column: Any) -> Iterator[object]:
    """Yields None for a missing value, and undoes the floats that it makes of integers."""
    were_integers = (
        str(column.dtype) == "float64"
        and column.hasnans
        and all(one.is_integer() and abs(one) < _EXACT_INTEGER_MAX for one in column.dropna())
    )
    for value, is_missing in zip(column.array, column.isna(), strict=True):
        if is_missing:
            yield None
        else:
            yield int(value) if were_integers else value


def _polars_cells(column: Any) -> Iterator[object]:
    if str(column.dtype) == "Float32":  # As a Python float, 0.1 would get further digits.
        column = column.cast(str).cast(float)
    return iter(column)


def cell_text(value: object) -> str:
    """Returns a missing value as empty text, as a CSV file has it."""
    if value is None or (isinstance(value, float) and math.isnan(value)):
        return JsonText()
    if isinstance(value, str):
        return str.__str__(value)
    if not isinstance(value, bool) and isinstance(value, _NUMBERS):
        return JsonText(value)
    text = json.dumps(value, ensure_ascii=False, default=_plain)
    return json.loads(text) if text.startswith('"') else JsonText(text)


def _plain(value: Any) -> object:
    """Converts a value that JSON lacks, or raises `TypeError`."""
    if isinstance(value, date | time | timedelta | Decimal | UUID | PurePath):
        return str(value).removesuffix(" 00:00:00")
    if isinstance(value, bytes):
        return base64.b64encode(value).decode()
    for method in ("tolist", "to_list"):
        if _has(value, method):
            return getattr(value, method)()
    raise TypeError(f"unsupported type {value.__class__.__name__}")
