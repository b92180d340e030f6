"""Measures how uneven the costs of a batch's tasks are, from readings of its totals."""

from __future__ import annotations

from maxwell.units import PPM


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
        self._samples = self._tasks = self._microusd = self._squares = 0

    def observe(self, ended: int, ended_microusd: int) -> None:
        """Takes in the number of a batch's ended tasks, and their cost."""
        earlier, earlier_microusd = self._reading or (ended, ended_microusd)
        self._reading = ended, ended_microusd
        tasks, microusd = ended - earlier, ended_microusd - earlier_microusd
        if tasks > 0 and microusd >= 0:  # A correction of the bill can lower both.
            self._samples += 1
            self._tasks += tasks
            self._microusd += microusd
            self._squares += microusd**2 // tasks

    @property
    def variance_ppm(self) -> int:
        """The variance of a task's cost, relative to the squared mean; 0 while it is unknown."""
        if self._samples <= 1 or not self._microusd:
            return 0
        deviations = max(0, self._tasks * self._squares - self._microusd**2)
        return PPM * self._tasks * deviations // ((self._samples - 1) * self._microusd**2)
