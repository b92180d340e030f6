"""Summarizes each trial's values, and detects a winner that only an outlier supports."""

from __future__ import annotations

import math
from collections import deque
from statistics import median_high
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.race.diagnostics import value_text

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from maxwell.race.result import RankBy, TrialResult

MEDIAN_REPORTS: Final = 5


class ValueSummary:
    """The best, last and recent median value of a trial. Lower is better; NaN counts as infinity.

    Args:
        is_judged: whether only the latest value counts, as it describes the trial's directory.
    """

    def __init__(self, *, is_judged: bool = False) -> None:
        self.best = self.last = self.median = math.inf
        self.reports = 0
        self._is_judged = is_judged
        self._recent: deque[float] = deque(maxlen=MEDIAN_REPORTS)

    def restart(self) -> None:
        """Keeps the values so far out of the next attempt's median."""
        self._recent.clear()

    def extend(self, values: Iterable[float]) -> None:
        for value in values:
            self.last = value if math.isfinite(value) else math.inf
            self.best = self.last if self._is_judged else min(self.best, self.last)
            self.reports += 1
            self._recent.append(self.last)
        if self._recent:
            self.median = self.last if self._is_judged else median_high(self._recent)

    def smooth(self, value: float) -> float:
        """Adds a value and returns the new median."""
        self.extend([value])
        return self.median

    def score(self, rank_by: RankBy) -> float:
        return {"best": self.best, "last": self.last, "median": self.median}[rank_by]

    @property
    def is_settled(self) -> bool:
        """Whether the median rests on a full window."""
        return self._is_judged or len(self._recent) == MEDIAN_REPORTS

    @property
    def is_improving(self) -> bool:
        """Whether the recent values lead steadily to the best one."""
        return self.last == self.best and list(self._recent) == sorted(self._recent, reverse=True)

    def fill(self, trial: TrialResult, sign: int) -> TrialResult:
        """Returns `trial` with these values."""
        best, last, median = (
            sign * value if math.isfinite(value) else None
            for value in (self.best, self.last, self.median)
        )
        return replace(
            trial, value=best, last_value=last, median_value=median, reports=self.reports
        )


def outlier_warning(winner: str, trials: Mapping[str, ValueSummary], sign: int) -> str | None:
    """Returns a warning if another trial ends clearly better than the one with the best value."""
    name = min(trials, key=lambda name: trials[name].median)
    won, rival = trials[winner], trials[name]
    # The winner's median must trail by more than the rival's own spread of values.
    is_behind = won.median - rival.median > rival.median - rival.best
    if won.is_improving or not is_behind:
        return None
    median = value_text(sign * won.median) if math.isfinite(won.median) else "not finite"
    return (
        f"{winner} wins with {value_text(sign * won.best)}, which may be an outlier: the median of "
        f"its last values is {median}, against {value_text(sign * rival.median)} for {name}; to "
        "rank by that, add --rank-by median (with --resume to reuse these results)"
    )
