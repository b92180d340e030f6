"""Keeps the types of a task list from Python with its run, whose results have only text."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec

from maxwell.batch.functions.columns import Column
from maxwell.batch.functions.runner import column_value
from maxwell.records.run_directory import TYPES_FILE
from maxwell.records.run_files import RunFiles

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from maxwell.records.task_results import Task

_BYTES_MAX: Final = 64 << 20
"""Allows for millions of strings that look like numbers, in columns that also have numbers."""


def save_column_types(directory: Path, columns: Sequence[Column]) -> None:
    if typed := [column for column in columns if column.is_json or column.json_texts]:
        (directory / TYPES_FILE).write_bytes(msgspec.json.encode(typed))


class ColumnTypes:
    """The types that a run directory has saved. Raises `ConfigError` if they are damaged."""

    def __init__(self, directory: Path) -> None:
        with RunFiles(directory) as files:
            data = files.read(TYPES_FILE, _BYTES_MAX) or b"[]"
            columns = files.decode(TYPES_FILE, data, list[Column])
        self._columns = {
            one.name: msgspec.structs.asdict(one) | {"string_indexes": {*one.string_indexes}}
            for one in columns
        }

    def value(self, task: Task, name: str) -> Any:  # noqa: ANN401 - the values are the user's
        """Returns the value of a column, as a function gets it."""
        text = task.values.get(name, "")
        if name in self._columns:
            with suppress(RecursionError):
                return column_value(self._columns[name], text, task.index)
        return text
