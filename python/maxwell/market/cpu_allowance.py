"""Holds one of several rivals for CPU time to its share, first by its starts and then by its speed.

A rival earns an allowance at its share of what all of them get. It starts a task only while it has
some, and pays the expected cost of the task at once. Its running tasks are slowed only once they
have used much more than that.
"""

from __future__ import annotations

from typing import Final

from maxwell.units import PPM

SAVED_MS: Final = 1_000
"""The time for which a rival may save its share, and by which it may exceed it before it slows."""
DEBT_MS: Final = 60_000
"""The time in which a rival's share repays the largest debt."""


class CpuAllowance:
    """A rival's allowance, in µJ. It is unlimited until `earn` is called, and after `lift`.

    Attributes:
        task_uj: the expected cost of a task; 0 until one has ended.
        is_slowed: whether its running tasks must yield.
    """

    def __init__(self) -> None:
        self.task_uj = 0
        self.is_slowed = False
        self._left_uj: int | None = None

    @property
    def is_limited(self) -> bool:
        return self._left_uj is not None

    @property
    def starts(self) -> int | None:
        """The number of tasks that it may start now; None if that is not limited."""
        if self._left_uj is None:
            return None
        if self._left_uj <= 0:
            return 0
        return -(-self._left_uj // self.task_uj) if self.task_uj else None

    def spend(self, energy_uj: int) -> None:
        """Takes energy from the allowance, or returns it if negative."""
        if self._left_uj is not None:
            self._left_uj -= energy_uj

    def earn(self, energy_uj: int, *, share_ppm: int, capacity_mw: int) -> None:
        """Adds to the allowance of a rival that has a share of a resource of `capacity_mw`."""
        share_mw = max(1, capacity_mw * share_ppm // PPM)
        saved_uj = share_mw * SAVED_MS
        tolerated_uj = saved_uj + 2 * self.task_uj
        left_uj = saved_uj if self._left_uj is None else self._left_uj + energy_uj
        left_uj = min(left_uj, saved_uj + energy_uj)
        self._left_uj = max(left_uj, -tolerated_uj - share_mw * DEBT_MS)
        # Slowing begins at a debt of `tolerated_uj`, and ends once `saved_uj` of it is repaid.
        if self._left_uj < -tolerated_uj:
            self.is_slowed = True
        elif self._left_uj >= saved_uj - tolerated_uj:
            self.is_slowed = False

    def lift(self) -> None:
        """Removes the limit, and forgets any debt."""
        self._left_uj = None
        self.is_slowed = False
