"""A non-decreasing wall clock for record timestamps."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


class MonotonicWallClock:
    """A clock that returns Unix time in nanoseconds and never goes backwards.

    If the system clock is set back, this clock keeps advancing from its last value.

    Args:
        wall: the system clock.
        monotonic: a monotonic clock.
    """

    def __init__(
        self,
        wall: Callable[[], int] = time.time_ns,
        monotonic: Callable[[], int] = time.monotonic_ns,
    ) -> None:
        self._wall = wall
        self._monotonic = monotonic
        self._offset_ns = wall() - monotonic()

    def advance_to(self, t_ns: int) -> None:
        """Advances the clock to at least `t_ns`."""
        self._offset_ns = max(self._offset_ns, t_ns - self._monotonic())

    def now_ns(self) -> int:
        wall_ns, monotonic_ns = self._wall(), self._monotonic()
        self._offset_ns = max(self._offset_ns, wall_ns - monotonic_ns)
        return monotonic_ns + self._offset_ns
