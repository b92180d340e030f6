"""Learns from a batch's ended tasks how many others the rest of its total can finish."""

from __future__ import annotations

from collections import OrderedDict
from itertools import islice
from math import isqrt
from typing import Final

from maxwell.units import PPM

_SAMPLES_MIN: Final = 4
_JOBS_PER_SQUARED_SAMPLE: Final = 4
"""Bounds the jobs that start on the strength of a few tasks, in case the list begins cheaply."""
_DEVIATIONS: Final = 2
"""A running task may need the mean cost, and this many standard deviations."""


class CostSpread:
    """Takes the tasks that ended between two readings as one sample, weighted by their number.

    >>> spread = CostSpread()
    >>> for ended, ended_microusd in (0, 0), (1, 100), (3, 300), (4, 1_200):
    ...     spread.observe(ended, ended_microusd)
    >>> spread.variance_ppm
    2666666
    """

    def __init__(self) -> None:
        self._reading: tuple[int, int] | None = None
        self.samples = self._tasks = self._microusd = self._squares = 0

    def observe(self, ended: int, ended_microusd: int) -> None:
        """Takes in the number of a batch's ended tasks, and their cost."""
        earlier, earlier_microusd = self._reading or (ended, ended_microusd)
        self._reading = ended, ended_microusd
        tasks, microusd = ended - earlier, ended_microusd - earlier_microusd
        if tasks > 0 and microusd >= 0:  # A correction of the bill can lower both.
            self.samples += 1
            self._tasks += tasks
            self._microusd += microusd
            self._squares += microusd**2 // tasks

    @property
    def variance_ppm(self) -> int:
        """The variance of a task's cost, relative to the squared mean; 0 while it is unknown."""
        if self.samples <= 1 or not self._microusd:
            return 0
        deviations = max(0, self._tasks * self._squares - self._microusd**2)
        return PPM * self._tasks * deviations // ((self.samples - 1) * self._microusd**2)


class CostSamples:
    """Follows tasks of one kind, of which `ended` have paid `ended_microusd` to run to their end.

    The cheap ones end first, so a task is a sample only once those before it have ended as well.
    One slow task may be overtaken.
    """

    def __init__(self, ended: int, ended_microusd: int) -> None:
        self._starts = 0
        self._running = OrderedDict[int, int]()
        """The position of each task among the starts, oldest first."""
        self._spread = CostSpread()
        self._spread.observe(ended, ended_microusd)

    @property
    def running(self) -> int:
        return len(self._running)

    def on_start(self, index: int) -> None:
        self._starts += 1
        self._running[index] = self._starts

    def on_end(self, index: int, ended: int, ended_microusd: int) -> None:
        del self._running[index]
        self._spread.observe(ended, ended_microusd)

    def has_room(
        self, ended: int, ended_microusd: int, running_microusd: int, left_microusd: int
    ) -> bool:
        """Returns whether the samples show that one more task and the running ones can finish."""
        if (running := self.running) <= 1:  # `second_oldest` needs two; the caller has other rules.
            return False
        second_oldest = next(islice(self._running.values(), 1, None))
        # Of the starts from `second_oldest` on, all but `running - 1` ended too soon to count.
        samples = ended - (self._starts + 1 - second_oldest - (running - 1))
        if samples < _SAMPLES_MIN or running >= _JOBS_PER_SQUARED_SAMPLE * samples**2:
            return False
        mean = max(ended_microusd // samples, running_microusd // running)
        needed = mean + _DEVIATIONS * mean * self._deviation_ppm() // PPM
        return max(1, needed) * (running + 1) <= left_microusd

    def _deviation_ppm(self) -> int:
        """Returns the deviation relative to the mean. In recorded runs, the two are about equal."""
        observed = self._spread.samples
        return isqrt(PPM * (PPM + observed * self._spread.variance_ppm) // (observed + 1))
