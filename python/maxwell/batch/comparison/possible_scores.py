"""Bounds the scores of groups whose attempted tasks are not all scored."""

from __future__ import annotations

from collections import Counter
from fractions import Fraction
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from maxwell.batch.comparison.repetition_scores import pass_at_k
from maxwell.records.comparison import PossibleRange

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.batch.comparison.grade_scale import GradeScale


class Bounds(NamedTuple):
    """A `PossibleRange` without rounding, which would decide ties."""

    low: Fraction
    high: Fraction

    def rounded(self) -> PossibleRange:
        return PossibleRange(float(self.low), float(self.high))

    def could_overturn(self, leader: Bounds) -> bool:
        """A tie that unscored runs can bring about counts too, because energy would break it."""
        is_open = self.low < self.high or leader.low < leader.high
        return self.high > leader.low or (is_open and self.high == leader.low)


class AttemptedRuns(msgspec.Struct):
    """A group's runs of all tasks of which any run was attempted, whether compared or not."""

    runs: int = 0
    solved_by_task: Counter[int] = msgspec.field(default_factory=Counter[int])
    """Has a key for each task."""
    unscored_by_task: Counter[int] = msgspec.field(default_factory=Counter[int])
    grades: list[float] = []

    def share(self) -> Bounds:
        return self._bounds(Fraction(self.solved_by_task.total()), 0, 1)

    def pass_at_k(self) -> dict[int, PossibleRange]:
        """Empty if each task has only one run."""
        if (repetitions := self.runs // len(self.solved_by_task)) == 1:
            return {}
        most = [count + self.unscored_by_task[task] for task, count in self.solved_by_task.items()]
        low = pass_at_k(self.solved_by_task.values(), repetitions)
        high = pass_at_k(most, repetitions)
        return {k: PossibleRange(low[k], high[k]) for k in low}

    def grade(self, scale: GradeScale) -> Bounds:
        return self._bounds(
            sum(map(Fraction, self.grades), Fraction()), scale.lowest, scale.highest
        )

    def _bounds(self, total: Fraction, worst: float, best: float) -> Bounds:
        unscored = self.unscored_by_task.total()
        return Bounds(
            (total + unscored * Fraction(worst)) / self.runs,
            (total + unscored * Fraction(best)) / self.runs,
        )


def is_best_unknown(ranked: Sequence[AttemptedRuns], scale: GradeScale | None) -> bool:
    """Returns whether any other group could end up ahead of the first."""
    bounds = [one.grade(scale) if scale else one.share() for one in ranked if one.runs]
    return any(other.could_overturn(bounds[0]) for other in bounds[1:])
