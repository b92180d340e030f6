"""Measures the time of a batch's command or judge, so that a timeout says something about it.

A timeout makes an attempt unsolved, which a pause or a busy machine must not cause. Pauses
therefore extend the limit, and so does the time in which the process wanted a core and had none.
Its own threads and sandboxes cannot cause such a wait, because their CPU time counts as its own.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Mapping

EXTENSION_FACTOR_MAX: Final = 9
"""A process that gets less than a tenth of a core times out inconclusively, so that it ends."""
IDLE_NS_MAX: Final = 30 * 60 * NS_PER_S
"""Rent would take weeks to use up the default budget of a command that sleeps for ever."""
_IDLE_WORK_NS_MAX: Final = IDLE_NS_MAX // 100
"""A loop that only sleeps and polls uses less than a hundredth of a core."""
_CALLING_DIVISOR: Final = 4
"""Model calls may take this fraction of the limit before they are to blame for a timeout."""
_HARMLESS_PAUSE_NS: Final = NS_PER_S // 2
"""A process meets delays of this length on any busy machine."""


class Activity(NamedTuple):
    """The current activity of a process and its sandboxes."""

    wants_core: bool
    is_calling: bool
    is_paused: bool
    cpu_ns: Mapping[int, int]
    """The CPU time of each so far, by pid."""


class TaskClock:
    """Adds up the samples of one process.

    Attributes:
        limit_ns: its time limit, if it has one.
        was_paused: whether it stood still for so long that its own timers may have expired.
        has_called: whether it was seen in a model call.
        idle_ns: the time since it last called a model or did any work to speak of.
    """

    def __init__(self, limit_ns: int | None, now_ns: int) -> None:
        self.limit_ns: Final = limit_ns
        self.was_paused = False
        self.has_called = False
        self.idle_ns = 0
        self._sampled_ns = now_ns
        self._cpu_ns: dict[int, int] = {}
        self._wanted_ns = 0  # The time in which it wanted a core, whether or not it had one.
        self._paused_ns = 0
        self._calling_ns = 0
        self._is_calling = False
        self._work_before_idle_ns = 0  # Its CPU time and waits for a core when `idle_ns` began.

    def add(self, activity: Activity, now_ns: int) -> None:
        """Takes a sample to stand for the time since the last one."""
        elapsed_ns = now_ns - self._sampled_ns
        self._sampled_ns = now_ns
        self._cpu_ns |= activity.cpu_ns
        self._is_calling = activity.is_calling
        self.has_called |= activity.is_calling
        if activity.is_paused:
            self._paused_ns += elapsed_ns
            self.was_paused |= self._paused_ns > _HARMLESS_PAUSE_NS
        elif activity.wants_core:
            self._wanted_ns += elapsed_ns
        elif activity.is_calling:
            self._calling_ns += elapsed_ns
        work_ns = sum(self._cpu_ns.values()) + self._waited_ns
        has_worked = work_ns - self._work_before_idle_ns > _IDLE_WORK_NS_MAX
        if has_worked or activity.is_calling:
            self.idle_ns, self._work_before_idle_ns = 0, work_ns
        elif not activity.is_paused:
            self.idle_ns += elapsed_ns

    @property
    def _waited_ns(self) -> int:
        return max(0, self._wanted_ns - sum(self._cpu_ns.values()))

    @property
    def _free_wait_ns(self) -> int:
        return min(self._waited_ns, EXTENSION_FACTOR_MAX * (self.limit_ns or 0))

    @property
    def extension_ns(self) -> int:
        """The time that does not count towards its limit."""
        return self._paused_ns + self._free_wait_ns

    @property
    def was_crowded(self) -> bool:
        """Whether some of its waits for a core or for credits have counted towards its limit."""
        return self.limit_ns is not None and self._waited_ns > self._free_wait_ns

    @property
    def was_kept_by_calls(self) -> bool:
        """Whether its model calls can explain a timeout now."""
        return self._is_calling or self._calling_ns > (self.limit_ns or 0) // _CALLING_DIVISOR
