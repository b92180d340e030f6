"""Describes what a pilot says about the rest of its list."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.config.variants import original_task
from maxwell.records.api.batch_progress import progress_of, scores_of
from maxwell.records.model_bill import total
from maxwell.units import format_cost, format_count
from maxwell.views.model_call_format import uncounted_text
from maxwell.views.number_format import joules

if TYPE_CHECKING:
    from maxwell.records.api.models import BatchProgress, Process

_JUDGE_OBSTACLES: Final = ("judge_failed", "judge_declined", "no_grade")


def estimate_text(batch: Process) -> str:
    """Estimates the cost of the whole list from a finished pilot; otherwise empty."""
    progress = batch.batch
    if not progress or progress.tasks_max is None or batch.outcome is None:
        return ""
    if progress.pick is not None:  # Its runs are no sample of the whole table.
        return ""
    if not (cost := _projected_cost(batch, progress.count)):
        return ""
    text = f"the whole list of {_rows_text(progress, progress.count)} would cost {cost}"
    sample = format_count(original_task(progress.vary, _paid_rows(progress)), "task")
    if progress.shuffle is None:
        caveat = "if they are typical (--shuffle SEED takes a random sample)"
    else:
        caveat = f"chosen at random (--shuffle {progress.shuffle.seed})"
    return f"{text}; a rough estimate from {sample}, {caveat}"


def _rows_text(progress: BatchProgress, rows: int) -> str:
    text = format_count(original_task(progress.vary, rows), "task")
    return f"{text} ({format_count(rows, 'run')})" if progress.vary else text


def _paid_rows(progress: BatchProgress) -> int:
    scores = scores_of(progress)
    # A task whose judge gave no verdict has paid for its answer.
    unjudged = sum(scores.unscored.causes.get(cause, 0) for cause in _JUDGE_OBSTACLES)
    return progress.succeeded + scores.unsolved.count + unjudged


def _projected_cost(batch: Process, rows: int) -> str:
    """Scales the confirmed usage so far to a number of rows. Empty if no row has shown its cost."""
    progress, bill = progress_of(batch), total(batch.models)
    if not (paid := _paid_rows(progress)):
        return ""
    replaced = scores_of(progress).replaced_judge_cost
    left_out_uj = bill.unconfirmed_uj + replaced.energy_uj
    energy_uj = max(0, (batch.used_uj or batch.energy_uj) + bill.borrowed_uj - left_out_uj)
    text = joules(energy_uj * rows // paid)
    if cost_microusd := bill.counted_microusd - bill.unconfirmed_microusd - replaced.cost_microusd:
        text = f"{format_cost(cost_microusd * rows // paid)} and {text}"
    return f"at least {text}" if uncounted_text(batch.models) else f"about {text}"
