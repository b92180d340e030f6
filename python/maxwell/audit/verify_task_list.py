"""Compares a batch's signed tasks with a list that the auditor has, for `audit --tasks`.

The signed digest cannot serve for that, because it covers the rows as `--vary` multiplied them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.audit.result import Check
from maxwell.batch.task_lists.reader import TaskTerms, read_source
from maxwell.errors import BadReceipt
from maxwell.units import format_count

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from maxwell.audit.result import SignedScore
    from maxwell.records.task_results import Task, TaskList


def check_task_list(path: Path, score: SignedScore, tasks: Iterable[Task]) -> Check:
    """Requires the batch to have the list's rows in their order, and names its other columns.

    Raises:
        BadReceipt: MX1613 for the first difference.
        ConfigError: if the list cannot be read.
    """
    expected = _read(path, score)
    count = score.total.tasks // score.rows_per_task
    if count != len(expected.rows):
        listed = format_count(len(expected.rows), "task")
        raise _differs(f"{path} has {listed}, but the batch has {count:,}")
    added: dict[str, None] = {}
    for position, task in enumerate(tasks):
        number = position // score.rows_per_task + 1
        for column, value in zip(expected.columns, expected.rows[number - 1], strict=True):
            if column not in task.values:
                raise _differs(f"the batch lacks the column {column!r} of {path}")
            if task.values[column] != value:
                raise _differs(f"{task.name!r} has another {column!r} than task {number} of {path}")
        added.update(dict.fromkeys(name for name in task.values if name not in expected.columns))
    detail = f"the batch has the {format_count(count, 'task')} of {path}"
    if added:
        detail += f", and adds the columns: {', '.join(map(repr, added))}"
    return Check("tasks", detail)


def _read(path: Path, score: SignedScore) -> TaskList:
    """Reads the list as the batch did, whose placeholders can decide whether it has a header."""
    command = score.commands[0] if score.commands else ()
    terms = TaskTerms(tasks=path, judge=score.judges[0] if score.judges else None)
    return read_source(command, terms, on_warning=lambda _: None, on_row=lambda _: None)


def _differs(message: str) -> BadReceipt:
    return BadReceipt(message, code="MX1613")
