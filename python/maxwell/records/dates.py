"""A non-decreasing wall clock for record timestamps."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


class Dates:
    """A clock that returns Unix time in nanoseconds and never goes backwards.

    If the system clock is set back, this clock keeps advancing from its last value.

    Args:
        wall: the system clock.
        steady: a monotonic clock.
    """

    def __init__(
        self,
        wall: Callable[[], int] = time.time_ns,
        steady: Callable[[], int] = time.monotonic_ns,
    ) -> None:
        self._wall = wall
        self._steady = steady
        self._ahead_ns = wall() - steady()

    def follow(self, t_ns: int) -> None:
        """Advances the clock to at least `t_ns`."""
        self._ahead_ns = max(self._ahead_ns, t_ns - self._steady())

    def now_ns(self) -> int:
        steady_ns = self._steady()
        self._ahead_ns = max(self._ahead_ns, self._wall() - steady_ns)
        return steady_ns + self._ahead_ns
