"""Compares a batch's signed tasks with a list that the auditor has, for `audit --tasks`.

The signed digest cannot serve for that, because it covers the rows as `--vary` multiplied them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.batch.task_matching import comparable
from maxwell.client.task_lists.placeholders import is_used
from maxwell.client.task_lists.reader import TaskTerms, read_source
from maxwell.config.variants import REPETITION
from maxwell.errors import BadReceipt
from maxwell.market.audit.result import Check
from maxwell.records.list_digest import describe_tasks
from maxwell.units import format_count

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from pathlib import Path

    from maxwell.market.audit.result import SignedScore
    from maxwell.records.task_results import Task, TaskList
    from maxwell.records.withheld import Withheld


def check_task_list(
    path: Path,
    score: SignedScore,
    tasks: Callable[[], Iterable[Task]],
    withheld: Withheld,
    *,
    is_exact: bool,
) -> Check:
    """Requires the batch to have the list's rows in their order, and names its other columns.

    A copy that has `withheld` some columns must give the signed digest with the list's values.

    Raises:
        BadReceipt: MX1613 for the first difference.
        ConfigError: if the list cannot be read.
    """
    if score.rows_per_task < 1 or score.total.tasks % score.rows_per_task:
        raise _differs("the batch does not have a row for each task and variant")
    count = score.total.tasks // score.rows_per_task
    columns = [*_filled_columns(score, tasks()), *withheld.columns]
    expected = _read(path, score, columns, is_exact=is_exact)
    if count != len(expected.rows):
        listed = format_count(len(expected.rows), "task")
        raise _differs(f"{path} has {listed}, but the batch has {count:,}")
    added: dict[str, None] = {}
    if lacking := [name for name in withheld.columns if name not in expected.columns]:
        raise _differs(f"{path} lacks the withheld column {lacking[0]!r}, so it cannot be compared")
    for position, task in enumerate(tasks()):
        number = position // score.rows_per_task + 1
        for column, value in zip(expected.columns, expected.rows[number - 1], strict=True):
            if column in withheld.columns:
                continue
            if column not in task.values:
                raise _differs(f"the batch lacks the column {column!r} of {path}")
            stored, given = comparable((task.values[column], value), is_exact=is_exact)
            if stored != given:
                raise _differs(f"{task.name!r} has another {column!r} than task {number} of {path}")
        added.update(dict.fromkeys(name for name in task.values if name not in expected.columns))
    if withheld.columns:
        whole = describe_tasks(
            withheld.list_columns, _completed(tasks(), expected, score, withheld)
        )
        if whole["sha256"] != score.tasks_sha256:
            names = ", ".join(map(repr, withheld.columns))
            raise _differs(f"the batch has other values than {path} in the withheld {names}")
    detail = f"the batch has the {format_count(count, 'task')} of {path}"
    if added:
        detail += f", and adds the columns: {', '.join(map(repr, added))}"
    return Check("tasks", detail)


def _completed(
    tasks: Iterable[Task], expected: TaskList, score: SignedScore, withheld: Withheld
) -> Iterator[list[str]]:
    """Yields the batch's rows, with the list's values in the columns that they lack."""
    for position, task in enumerate(tasks):
        row = expected.rows[position // score.rows_per_task]
        values = dict(zip(expected.columns, row, strict=True)) | task.values
        yield [values.get(column, "") for column in withheld.list_columns]


def _filled_columns(score: SignedScore, tasks: Iterable[Task]) -> list[str]:
    """Returns the columns that are not varied, and in which every task has a value."""
    added = [REPETITION, *(score.variants[0].values if score.variants else ())]
    columns: list[str] | None = None
    for task in tasks:
        candidates = task.values if columns is None else columns
        columns = [name for name in candidates if task.values.get(name) and name not in added]
    return columns or []


def _read(path: Path, score: SignedScore, columns: list[str], *, is_exact: bool) -> TaskList:
    """Reads the list as the batch did, whose placeholders can decide whether it has a header.

    They may have been in the job's variables or directory, which the score lacks. So if the
    command and the judge name none of the batch's `columns`, the first one stands in.
    """
    words = list(score.commands[0]) if score.commands else []
    judge = score.judges[0] if score.judges else None
    text = "\0".join([*words, judge or ""])
    if columns and not any(is_used(column, text) for column in columns):
        words.append(f"{{{columns[0]}}}")
    terms = TaskTerms(tasks=path, judge=judge)
    return read_source(
        words, terms, on_warning=lambda _: None, on_row=lambda _: None, is_exact=is_exact
    )


def _differs(message: str) -> BadReceipt:
    return BadReceipt(message, code="MX1613")
