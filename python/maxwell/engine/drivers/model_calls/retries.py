"""Decides when to stop a command whose model calls are refused for good.

`FutileRetries` recognises one that only repeats them, and `FinishingTime` waits while one works.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from maxwell.records.model_bill import CallStep

REPEATS_MIN: Final = 5
REFUSED_NS: Final = 30_000_000_000
"""Time that a command has to finish, or to fall back to something else, after a refusal."""
REFUSED_PERIODS_MAX: Final = 20
"""The number of such periods to which work can extend that time."""
_RETRY_CPU_NS: Final = 100_000_000
"""The CPU time that an SDK may need to send a long request again."""
IDLE_CPU_DIVISOR: Final = 10
"""A command that otherwise uses a tenth of a core is working."""
_GROWTH_DIVISOR: Final = 20
"""An agent may add the error to its history, which raises the cost of its call by up to 5 %."""
_CALLS_MAX: Final = 1_024
_WORK_NS_MIN: Final = REFUSED_NS // IDLE_CPU_DIVISOR


class CpuTime(NamedTuple):
    """A command's CPU time so far. Its retries add to its own, but not to its sandboxes'."""

    own_ns: int = 0
    sandboxes_ns: int = 0

    def since(self, earlier: CpuTime) -> CpuTime:
        return CpuTime(self.own_ns - earlier.own_ns, self.sandboxes_ns - earlier.sandboxes_ns)


class FutileRetries:
    """Counts the refusals since a command last made a new call or did other work."""

    def __init__(self) -> None:
        self._seen: set[tuple[str, int, int]] = set()
        self._last: CallStep | None = None
        self._since_ns = self._repeats = 0
        self._since_cpu = CpuTime()

    def reset(self) -> None:
        """Forgets all refusals, because a call was allowed or may be allowed later."""
        self._seen.clear()
        self._last = None

    def add(self, step: CallStep, now_ns: int, cpu: CpuTime) -> bool:
        """Records a refusal that is final, and returns whether the command should be stopped."""
        key = step.call.model, step.call.conversation, _size(step)
        is_repeat = key in self._seen or self._extends_last(step)
        if len(self._seen) >= _CALLS_MAX:
            self._seen.clear()
        self._seen.add(key)
        self._last = step
        self._repeats += 1
        elapsed_ns, used = now_ns - self._since_ns, cpu.since(self._since_cpu)
        allowed_ns = self._repeats * _RETRY_CPU_NS + elapsed_ns // IDLE_CPU_DIVISOR
        if not is_repeat or used.own_ns > allowed_ns:  # It did something else, so start again.
            self._since_ns, self._since_cpu, self._repeats = now_ns, cpu, 0
            return False
        # A busy sandbox may be scoring another sample, or running a process that never ends.
        is_busy = used.sandboxes_ns >= elapsed_ns // IDLE_CPU_DIVISOR
        periods = REFUSED_PERIODS_MAX if is_busy else 1
        return self._repeats >= REPEATS_MIN and elapsed_ns >= periods * REFUSED_NS

    def _extends_last(self, step: CallStep) -> bool:
        if self._last is None or self._last.call.model != step.call.model:
            return False
        return 0 < _size(step) - _size(self._last) <= _size(self._last) // _GROWTH_DIVISOR


def _size(step: CallStep) -> int:
    """Returns a number that grows with the cost of a refused call."""
    return step.amount.cost_microusd or step.amount.energy_uj


class FinishingTime:
    """Lasts for `REFUSED_NS`, and for another such period after each in which the command worked.

    An evaluation can need minutes to score its samples and save them.
    """

    def __init__(self, now_ns: int, cpu: CpuTime, *, is_over: bool = False) -> None:
        self._since_ns, self._since_cpu = now_ns, cpu
        self._periods = 1
        self._may_call = True
        """False if no sandbox worked in the last period, so its CPU time may have been retries."""
        self._is_over = is_over

    def on_refusal(self) -> None:
        """Ends the time if this period was granted for CPU time that now proves to be retries."""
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
