"""Tracks how fast one trial's metric improves per joule."""

from __future__ import annotations

import math
from bisect import bisect_right
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

WARM_UP_REPORTS: Final = 2
"""Number of values that a trial reports before it has a trend."""
RUNGS: Final = (1, *(base << doublings for doublings in range(62) for base in (2, 3)))
"""The numbers of values after which trials are compared: 1, 2, 3, 4, 6, 8, 12 and so on."""


class Progress:
    """The metric history of one trial. Lower values are better; negate a metric to maximize it.

    Attributes:
        effort_uj: the energy of the trial's turns, which excludes rent while it is paused.
        reports: the number of values reported, including NaN.
        earlier_reports: how many of them preceded the trial's restart; 0 without one.
        best: the lowest finite value; infinite until there is one.
        confirmed: the lowest median of three successive values, which one outlier cannot set.
        rungs: `best` at each of the `RUNGS` that the trial has reached.
        gain: how much `best` fell during the later half of the effort since the first value.
        first_report_uj: the effort at the first value, which includes start-up.
        last_report_uj: the effort at the latest value.
        warm_up_uj: the effort that the first `WARM_UP_REPORTS` values took; 0 without a value.
        is_started: whether the trial has had a turn.
        is_done: whether the trial has exited or was stopped.
        has_finished: whether it ran to its end without an error.
    """

    def __init__(self) -> None:
        self.effort_uj = 0
        self.reports = self.earlier_reports = 0
        self.best = self.confirmed = math.inf
        self.rungs: list[float] = []
        self.gain = 0.0
        self.first_report_uj = self.last_report_uj = self.warm_up_uj = 0
        self.is_started = False
        self.is_done = False
        self.has_finished = False
        self._latest = (math.inf, math.inf, math.inf)
        self._record_efforts_uj: list[int] = []  # The effort at each of `_records`.
        self._records: list[float] = []  # Each value that was a new `best`.

    def advance(self, effort_uj: int, values: Sequence[float] = ()) -> None:
        """Adds effort, and the values that the trial reported at even intervals during it."""
        for number, value in enumerate(values, 1):
            at_uj = self.effort_uj + effort_uj * number // len(values)
            self._report(at_uj, value if math.isfinite(value) else math.inf)
        self.effort_uj += effort_uj
        if self._records:
            midpoint_uj = self.effort_uj - self.window_uj
            earlier = max(0, bisect_right(self._record_efforts_uj, midpoint_uj) - 1)
            self.gain = self._records[earlier] - self.best

    def _report(self, at_uj: int, value: float) -> None:
        self.reports += 1
        self.last_report_uj = at_uj
        if self.reports == 1:
            self.first_report_uj = at_uj
        if self.reports <= WARM_UP_REPORTS:
            self.warm_up_uj = at_uj
        if value < self.best:
            self.best = value
            self._record_efforts_uj.append(at_uj)
            self._records.append(value)
        self._latest = (*self._latest[1:], value)
        self.confirmed = min(self.confirmed, sorted(self._latest)[1])
        if self.position == RUNGS[len(self.rungs)]:
            self.rungs.append(self.best)

    def restart(self) -> None:
        """Notes that the trial runs again from its beginning. Totals include both runs."""
        self.earlier_reports = self.reports
        self.is_done = False

    @property
    def position(self) -> int:
        """The number of values that the current run has reported."""
        return self.reports - self.earlier_reports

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

    def windows_to(self, goal: float) -> float:
        """Returns how often the recent gain must repeat to reach `goal`; infinite without gain."""
        return max(0, self.best - goal) / self.gain if 0 < self.gain < math.inf else math.inf
