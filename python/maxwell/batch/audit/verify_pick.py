"""Recomputes a batch's pick from its signed attempts, with its status's goal and order."""

from __future__ import annotations

from itertools import cycle
from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.batch.core.pick_report import pick_report
from maxwell.batch.core.scores import scores_of
from maxwell.config.variants import combinations, rows_per_task, varied_names
from maxwell.errors import BadReceipt
from maxwell.records.run_directory import STATUS_FILE, TASKS_FILE

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from maxwell.market.receipts.score_statement import BatchTotals
    from maxwell.records.api.models import BatchProgress
    from maxwell.records.pick import Pick
    from maxwell.records.task_results import Task


class _Unnamed:
    """`TaskNames` for scores whose names are not shown."""

    def name(self, index: int) -> str:
        return str(index)


def recomputed_pick(
    progress: BatchProgress, totals: BatchTotals, read_tasks: Callable[[], Iterator[Task]]
) -> Pick:
    """Applies the rule to the tasks, whose number must be that of `totals`.

    Raises:
        BadReceipt: MX1612 if the status describes other tasks, or an impossible pick.
    """
    if not (_is_possible(progress, totals) and _has_rows(progress, totals.varied, read_tasks())):
        raise BadReceipt(f"the pick in {STATUS_FILE} does not fit {TASKS_FILE}", code="MX1612")
    scores = scores_of(_Unnamed(), ((task.index, task.result) for task in read_tasks()))
    results = ((task.index, task.result) for task in read_tasks())
    return pick_report(replace(progress, scores=scores), results).pick


def has_same_conclusion(one: Pick, other: Pick) -> bool:
    """Compares what an audit states. An earlier build may not have saved the other fields."""
    return (
        one.choice == other.choice
        and one.rivals == other.rivals
        and one.unscored == other.unscored
        and one.is_priced == other.is_priced
    )


def _is_possible(progress: BatchProgress, totals: BatchTotals) -> bool:
    """Also keeps a status from demanding more work than its tasks justify."""
    assert progress.pick is not None, "BUG: the batch picks nothing"
    if progress.pick.margin is not None and progress.pick.margin <= 0:
        return False
    if varied_names(progress.vary) != list(totals.varied) or progress.count != totals.tasks:
        return False
    rows, shuffle = rows_per_task(progress.vary), progress.shuffle
    if shuffle is None or shuffle.rows_per_task != rows or shuffle.tasks < 1:
        return False
    return 0 < shuffle.tasks * rows <= progress.count and progress.count % rows == 0


def _has_rows(progress: BatchProgress, varied: Sequence[str], tasks: Iterator[Task]) -> bool:
    """Returns whether each row has the index and the values that its position implies."""
    rows = zip(tasks, cycle(combinations(progress.vary)))
    return all(
        task.index == index and all(task.values.get(name) == values[name] for name in varied)
        for index, (task, values) in enumerate(rows, 1)
    )
