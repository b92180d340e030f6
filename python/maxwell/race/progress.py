"""Tracks how fast one trial's metric improves per joule."""

from __future__ import annotations

import math
from bisect import bisect_right
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

WARM_UP_REPORTS: Final = 3
"""Number of values that a trial reports before its trend is trusted."""
EXPECTED_GAIN_RATIO: Final = 0.25
"""The mean of a trial's future improvement, as a fraction of its recent improvement."""


class Progress:
    """The metric history of one trial. Lower values are better; negate a metric to maximize it.

    Attributes:
        effort_uj: the energy of the trial's turns, which excludes rent while it is paused.
        reports: the number of values reported, including NaN.
        best: the lowest finite value; infinite until there is one.
        gain: how much `best` fell during the later half of the effort since the first value.
        warm_up_uj: the effort that the first `WARM_UP_REPORTS` values took; 0 without a value.
        is_started: whether the trial has had a turn.
        is_done: whether the trial can no longer run.
    """

    def __init__(self) -> None:
        self.effort_uj = 0
        self.reports = 0
        self.best = math.inf
        self.gain = 0.0
        self.warm_up_uj = 0
        self.is_started = False
        self.is_done = False
        self._record_efforts_uj: list[int] = []
        self._records: list[float] = []

    def advance(self, effort_uj: int, values: Sequence[float] = ()) -> None:
        """Adds effort, and the values that the trial reported at even intervals during it."""
        for number, value in enumerate(values, 1):
            at_uj = self.effort_uj + effort_uj * number // len(values)
            self.reports += 1
            if self.reports <= WARM_UP_REPORTS:
                self.warm_up_uj = at_uj
            if math.isfinite(value) and value < self.best:
                self.best = value
                self._record_efforts_uj.append(at_uj)
                self._records.append(value)
        self.effort_uj += effort_uj
        if self._records:
            midpoint_uj = self.effort_uj - self.window_uj
            earlier = max(0, bisect_right(self._record_efforts_uj, midpoint_uj) - 1)
            self.gain = self._records[earlier] - self.best

    @property
    def window_uj(self) -> int:
        """The effort over which `gain` is measured. It never includes start-up."""
        first_uj = self._record_efforts_uj[0] if self._records else self.effort_uj
        return max(1, (self.effort_uj - first_uj + 1) // 2)

    @property
    def record_uj(self) -> int:
        """The effort at which the trial reached `best`; 0 without a value."""
        return self._record_efforts_uj[-1] if self._records else 0

    @property
    def is_warmed_up(self) -> bool:
        return self.reports >= WARM_UP_REPORTS

    @property
    def has_improved(self) -> bool:
        """Whether the trial has ever improved on its first value."""
        return len(self._records) > 1

    def priority(self, group_best: float) -> float:
        """Returns the natural logarithm of the expected improvement of `group_best` per µJ.

        Assumes that the trial's future improvement is exponentially distributed. The order of
        trials does not depend on the scale or offset of the metric.
        """
        expected = self.gain * EXPECTED_GAIN_RATIO
        if not 0 < expected < math.inf:
            return -math.inf
        return math.log(expected) - math.log(self.window_uj) - (self.best - group_best) / expected
