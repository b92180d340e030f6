"""Numbers the tasks of a list without IDs, so that `{id}` gives each its own directory."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.config.task_rows import EncodedRows
from maxwell.config.tasks import ID_COLUMN, TaskTemplate
from maxwell.config.variants import original_task

if TYPE_CHECKING:
    from maxwell.config.variants import Vary
    from maxwell.records.task_results import TaskList


def numbered(tasks: TaskList, position: int, vary: Vary) -> TaskList:
    """Inserts an `id` column with each task's number, for a list that `vary` has multiplied."""
    columns = [*tasks.columns[:position], ID_COLUMN, *tasks.columns[position:]]
    rows = EncodedRows(
        [*row[:position], str(original_task(vary, index)), *row[position:]]
        for index, row in enumerate(tasks.rows, start=1)
    )
    return replace(tasks, columns=columns, rows=rows)


def omitted_numbers(known: TaskList, given: TaskList) -> int | None:
    """Returns the position of a batch's `id` if `numbered` explains it, and a list lacks it."""
    if ID_COLUMN not in known.columns or TaskTemplate(given.columns).id_position is not None:
        return None
    position = known.columns.index(ID_COLUMN)
    for index, row in enumerate(known.rows, start=1):
        if row[position] != str(original_task(given.vary, index)):
            return None
    return position


def without_column(tasks: TaskList, position: int) -> TaskList:
    columns = [*tasks.columns[:position], *tasks.columns[position + 1 :]]
    rows = [[*row[:position], *row[position + 1 :]] for row in tasks.rows]
    return replace(tasks, columns=columns, rows=rows)
