"""The time in which a command can use its paid replies after a limit is exhausted."""

from __future__ import annotations

from typing import Final

from maxwell.engine.drivers.model_calls.retries import IDLE_CPU_DIVISOR, REFUSED_NS

_PERIODS_MAX: Final = 20


class FinishingTime:
    """Lasts for `REFUSED_NS`, and for another such period after each in which the command worked.

    An evaluation can need minutes to score its samples and save them.
    """

    def __init__(self, now_ns: int, cpu_ns: int, *, is_over: bool = False) -> None:
        self._since_ns, self._since_cpu_ns = now_ns, cpu_ns
        self._periods = 1
        self._is_over = is_over

    def on_refusal(self) -> None:
        """Ends the time of a command that still makes calls after the first period."""
        self._is_over |= self._periods > 1

    def poll(self, now_ns: int, cpu_ns: int) -> bool:
        """Starts the next period if it is due and earned. Returns whether the time is over."""
        if now_ns - self._since_ns >= REFUSED_NS:
            is_idle = cpu_ns - self._since_cpu_ns < REFUSED_NS // IDLE_CPU_DIVISOR
            self._is_over |= is_idle or self._periods >= _PERIODS_MAX
            self._since_ns, self._since_cpu_ns = now_ns, cpu_ns
            self._periods += 1
        return self._is_over
