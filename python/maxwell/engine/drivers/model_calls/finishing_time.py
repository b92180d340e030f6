"""The time in which a command can use its paid replies after a limit is exhausted."""

from __future__ import annotations

from typing import Final

from maxwell.engine.drivers.model_calls.retries import (
    IDLE_CPU_DIVISOR,
    REFUSED_NS,
    REFUSED_PERIODS_MAX,
    CpuTime,
)

_WORK_NS_MIN: Final = REFUSED_NS // IDLE_CPU_DIVISOR


class FinishingTime:
    """Lasts for `REFUSED_NS`, and for another such period after each in which the command worked.

    An evaluation can need minutes to score its samples and save them.
    """

    def __init__(self, now_ns: int, cpu: CpuTime, *, is_over: bool = False) -> None:
        self._since_ns, self._since_cpu = now_ns, cpu
        self._periods = 1
        self._may_call = True
        self._is_over = is_over

    def on_refusal(self) -> None:
        """Ends a period that the command may have earned only by retrying its calls."""
        self._is_over |= not self._may_call

    def poll(self, now_ns: int, cpu: CpuTime) -> bool:
        """Starts the next period if it is due and earned. Returns whether the time is over."""
        if now_ns - self._since_ns >= REFUSED_NS:
            used = cpu.since(self._since_cpu)
            self._is_over |= sum(used) < _WORK_NS_MIN or self._periods >= REFUSED_PERIODS_MAX
            self._may_call = used.sandboxes_ns >= _WORK_NS_MIN
            self._since_ns, self._since_cpu = now_ns, cpu
            self._periods += 1
        return self._is_over
