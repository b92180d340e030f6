"""Bounded totals of a batch's solved tasks and costs, by step and over time."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.records.task_results import CurvePoint, StepResult

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from maxwell.records.task_results import TaskAttempt, TaskResult

CURVE_POINTS_MAX: Final = 64
FAILURES_PER_JOB: Final = 8
"""The failures without a cost that say as much about the other tasks as one paid job does."""


class StepTotals(msgspec.Struct, frozen=True):
    """The ended attempts of one step."""

    result: StepResult
    paid_microusd: int = 0
    """Their cost without unconfirmed calls, which count with their whole reservations."""
    paying_attempts: int = 0
    """Those that ran to their end, and cost anything."""

    @property
    def known_jobs(self) -> int:
        """The number of attempts that support the estimate of the step's cost."""
        result = self.result
        return max(result.solved, self.paying_attempts) + result.unsolved // FAILURES_PER_JOB

    def after(self, attempt: TaskAttempt, unconfirmed_microusd: int, sign: int = 1) -> StepTotals:
        """Returns these totals with an attempt added, or subtracted."""
        before = self.result
        paid = attempt.cost_microusd - unconfirmed_microusd
        result = replace(
            before,
            attempts=before.attempts + sign,
            solved=before.solved + sign * (attempt.verdict == "solved"),
            unsolved=before.unsolved + sign * (attempt.verdict == "unsolved"),
            cost_microusd=before.cost_microusd + sign * attempt.cost_microusd,
            energy_uj=before.energy_uj + sign * attempt.energy_uj,
        )
        is_sample = paid > 0 and attempt.verdict != "interrupted"
        return StepTotals(
            result, self.paid_microusd + sign * paid, self.paying_attempts + sign * is_sample
        )


def counted_attempts(result: TaskResult) -> Iterator[TaskAttempt]:
    """Yields a task's attempts. Those after its first accepted one count with their costs alone."""
    is_solved = False
    for attempt in result.history:
        yield replace(attempt, verdict="interrupted") if is_solved else attempt
        is_solved = is_solved or attempt.verdict == "solved"


def rebuilt_curve(results: Iterable[TaskResult]) -> tuple[CurvePoint, ...]:
    """Returns the curve for a new judge's verdicts, as if the steps had run one after the other."""
    attempts = [attempt for result in results for attempt in counted_attempts(result)]
    curve: tuple[CurvePoint, ...] = ()
    point = CurvePoint(solved=0, cost_microusd=0, energy_uj=0)
    for attempt in sorted(attempts, key=lambda one: (one.step, one.number)):
        point = CurvePoint(
            solved=point.solved + (attempt.verdict == "solved"),
            cost_microusd=point.cost_microusd + attempt.cost_microusd,
            energy_uj=point.energy_uj + attempt.energy_uj,
            step=attempt.step,
        )
        curve = extended_curve(curve, point)
    return curve


def extended_curve(curve: tuple[CurvePoint, ...], last: CurvePoint) -> tuple[CurvePoint, ...]:
    """Appends a point. A full curve keeps its ends, and half as many points at even distances."""
    if len(curve) < CURVE_POINTS_MAX:
        return (*curve, last)

    def section(point: CurvePoint) -> int:
        pairs = (
            (point.solved, last.solved),
            (point.cost_microusd, last.cost_microusd),
            (point.energy_uj, last.energy_uj),
        )
        distance = sum(min(1, part / max(1, whole)) for part, whole in pairs) / len(pairs)
        return int(distance * CURVE_POINTS_MAX / 2)

    return (curve[0], *{section(point): point for point in curve[1:]}.values(), last)
