"""Derives a batch's pick from its rows, with the figures behind it."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from maxwell.batch.core.pick_rule import assess, compared_grade_floor
from maxwell.batch.core.pick_table import PickTable
from maxwell.config.variants import variants
from maxwell.records.pick import PickReport, PickVariant

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.batch.core.pick_table import Column
    from maxwell.records.api.models import BatchProgress
    from maxwell.records.task_results import TaskResult


def pick_report(progress: BatchProgress, results: Iterable[tuple[int, TaskResult]]) -> PickReport:
    """Evaluates the pick of a batch that has one, given each row's index and `Task.result`."""
    assert progress.pick is not None, "BUG: the batch picks nothing"
    table = PickTable(progress.vary)
    table.use_grades(compared_grade_floor(progress.pick, progress.scores))
    skipped = Counter[int]()
    for index, result in results:
        if result.is_skipped:
            skipped[table.variant_of(index)] += 1
        else:
            table.record(progress.shuffle.turn_of(index) if progress.shuffle else index, result)
    pick = assess(progress.pick, table, progress.count // table.rows_per_task).pick
    rows = tuple(
        _variant(values, table.columns[number], skipped[number])
        for number, values in enumerate(variants(progress.vary))
    )
    return PickReport(
        pick=pick,
        uses_grades=table.grade_floor is not None,
        variants=rows,
        saved_microusd=sum(row.skipped * row.cost_microusd for row in rows),
        saved_uj=sum(row.skipped * row.energy_uj for row in rows),
    )


def _variant(values: dict[str, str], column: Column, skipped: int) -> PickVariant:
    """Rounds the mean costs down, so that the saving errs low."""
    totals = column.totals[-1]
    return PickVariant(
        values=values,
        tasks=totals.tasks,
        errors=totals.errors,
        mean=totals.mean if totals.tasks else None,
        cost_microusd=totals.cost_microusd // max(1, totals.runs),
        energy_uj=totals.energy_uj // max(1, totals.runs),
        skipped=skipped,
    )
