"""Corrects the model bill of a job that has left a silent node, once that node returns.

Later attempts inherit the last usage that the node stored, in which calls in flight have their
maximum cost, and their limits keep counting that. `row.lost_bills` remembers what was assumed, and
`row.overbilled` gets its excess over the true bill, which the job's status subtracts. A batch takes
its calls and cost from `batch.core.charges` instead.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.records.job_usage import JobUsage
from maxwell.records.model_bill import Bill

if TYPE_CHECKING:
    from maxwell.cluster.core.actions import Amendment
    from maxwell.cluster.core.attempts import LocalAttempt
    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.records.model_bill import ModelBill

LOST_BILLS_MAX: Final = 4


def with_lost_bill(row: JobRow) -> JobRow:
    """Records the bill that is assumed for the current attempt, whose node has failed."""
    if not row.usage.models:
        return row
    lost = (*row.lost_bills, (row.fence, row.usage.models))
    return replace(row, lost_bills=lost[-LOST_BILLS_MAX:])


def with_true_bill(row: JobRow, attempt: LocalAttempt) -> JobRow:
    """Replaces the bill that was assumed for an attempt that has ended, if any."""
    lost = dict(row.lost_bills)
    if attempt.usage is None or (assumed := lost.pop(attempt.fence, None)) is None:
        return row
    excess = _excess(row, assumed, attempt.usage.models)
    return replace(row, lost_bills=tuple(lost.items()), overbilled=excess)


def with_late_usage(
    row: JobRow, reported: tuple[ModelBill, ...], true: tuple[ModelBill, ...]
) -> Amendment:
    """Returns the change that replaces a bill which a node has reported after its crash.

    A write may be repeated, so the change applies only while `overbilled` is as in `row`.
    """
    excess = _excess(row, reported, true)
    return lambda now: replace(now, overbilled=excess) if now.overbilled == row.overbilled else now


def _excess(
    row: JobRow, assumed: tuple[ModelBill, ...], true: tuple[ModelBill, ...]
) -> tuple[ModelBill, ...]:
    excess = Bill((*row.overbilled, *assumed, *(one.negated() for one in true)))
    # `row.usage` no longer has the replies reused from other jobs, which a restart drops.
    return JobUsage(models=tuple(excess.models())).without_borrowed().models
