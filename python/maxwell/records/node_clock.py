"""The clock by which a node expires grants and deletes old data.

The system clock can step. Linux's boot clock cannot, so a change in their difference reveals a
step, even one that happened while the daemon was stopped. This module derives three readings:

- *Steady time* advances with the boot clock, and stops while the machine is off.
- The *date* follows a step of the system clock only once the step has lasted for `SETTLE_NS`.
- The *age* of a timestamp is the steady time since the system clock showed it.

The date is delayed because keeping the latest time ever seen would make one wrong reading last
forever, and never following would keep a clock that was wrong at boot.

If the system clock jumps an hour ahead, `_observe` begins a `Period` with an offset that is an hour
larger. The date keeps its own offset, until `settle` is called at least 15 minutes later.
"""

from __future__ import annotations

from itertools import pairwise
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from maxwell.util.clock import Clock

STEP_NS_MIN: Final = NS_PER_S
"""Smaller changes are ignored until they add up to this. NTP's slewing moves both clocks alike."""
SETTLE_NS: Final = 900 * NS_PER_S
"""Longer than it takes to notice and undo a mistake, and short next to a day of usage."""
PERIODS_MAX: Final = 64
"""Keeps the stored state within one database page. Beyond it, the shortest period is dropped."""


class Period(msgspec.Struct, array_like=True):
    """A span of steady time without a step. Spans overlap where a step's moment is unknown."""

    start_ns: int
    end_ns: int
    offset_ns: int
    """The system clock minus steady time."""


class ClockState(msgspec.Struct):
    """The state that a `NodeClock` keeps across restarts."""

    periods: list[Period]
    """Oldest first. The last one ends at the latest reading."""
    machine: str = ""
    """Identifies the boot clock to which `boot_offset_ns` applies; empty if unknown."""
    boot_offset_ns: int = 0
    """Steady time minus the boot clock."""
    date_offset_ns: int = 0
    """The date minus steady time."""
    stepped_ns: int = 0
    """The steady time at which the latest step was noticed."""
    is_behind: bool = False
    """Whether the machine booted with its clock in the past, so the date lacks the downtime."""

    @classmethod
    def at(cls, unix_ns: int) -> ClockState:
        """Returns the state of a node of which only the time of its last activity is known."""
        return cls([Period(0, unix_ns, 0)])


class NodeClock:
    """Provides steady time, the date and ages. Not thread-safe.

    Args:
        source: the machine's clocks.
        state: the state of an earlier run, which this clock updates in place.
    """

    def __init__(self, source: Clock, state: ClockState | None = None) -> None:
        self.source: Final = source
        self.state: Final = state or ClockState.at(source.wall_ns())
        machine = source.boot_clock_id()
        is_same_boot = machine and machine == self.state.machine
        if not is_same_boot or self.steady_ns() < self.state.periods[-1].end_ns:
            self._resume_after_reboot(machine)
        self._timestamp_offset_ns = self.state.date_offset_ns

    def _resume_after_reboot(self, machine: str) -> None:
        """Takes the downtime from the system clock, which is the only witness of it."""
        state, last = self.state, self.state.periods[-1]
        state.machine, state.boot_offset_ns = machine, last.end_ns - self.source.boot_ns()
        offset_ns = self._observe().offset_ns  # Steady time stood still, so this has the downtime.
        # The reboot may have kept or undone a step that the date had not followed yet.
        downtimes = (offset_ns - last.offset_ns, offset_ns - state.date_offset_ns)
        possible = [downtime_ns for downtime_ns in downtimes if downtime_ns >= 0]
        state.date_offset_ns += min(possible, default=0)
        state.is_behind = not possible or state.is_behind

    def steady_ns(self) -> int:
        """Returns steady time, which is meaningful only on this node."""
        return self.source.boot_ns() + self.state.boot_offset_ns

    def now_ns(self) -> int:
        """Returns the date as Unix time. It jumps only in `settle`."""
        return self.steady_ns() + self.state.date_offset_ns

    def now_s(self) -> float:
        return self.now_ns() / NS_PER_S

    def timestamp_ns(self) -> int:
        """Returns the date, but keeps advancing from the last result if the date is set back."""
        self._timestamp_offset_ns = max(self._timestamp_offset_ns, self.state.date_offset_ns)
        return self.steady_ns() + self._timestamp_offset_ns

    def advance_timestamps(self, unix_ns: int) -> None:
        """Makes `timestamp_ns` return at least `unix_ns`."""
        self._timestamp_offset_ns = max(self._timestamp_offset_ns, unix_ns - self.steady_ns())

    def pending_step_s(self) -> int:
        """Returns how far the system clock is ahead of the date; negative if it is behind."""
        step_ns = self._observe().offset_ns - self.state.date_offset_ns
        return round(step_ns / NS_PER_S) if abs(step_ns) >= STEP_NS_MIN else 0

    def settle(self) -> int:
        """Makes the date follow a step that has lasted. Returns the step in seconds, or 0."""
        state, step_s = self.state, self.pending_step_s()
        is_set_right = state.is_behind and step_s >= 0  # Such a correction need not last first.
        if not is_set_right and state.periods[-1].end_ns - state.stepped_ns < SETTLE_NS:
            return 0
        state.date_offset_ns += step_s * NS_PER_S
        state.is_behind = False
        return step_s

    def age_s(self, timestamp_s: float) -> float:
        """Returns the age of a reading of the system clock, such as a file's modification time.

        If the clock showed that time more than once, the latest counts. If it skipped that time,
        the age counts from the step.
        """
        current, unix_ns = self._observe(), int(timestamp_s * NS_PER_S)
        for period in reversed(self.state.periods):
            shown_ns = unix_ns - period.offset_ns
            if period.start_ns - STEP_NS_MIN <= shown_ns <= period.end_ns + STEP_NS_MIN:
                return max(0, current.end_ns - shown_ns) / NS_PER_S
        if unix_ns < current.end_ns + current.offset_ns:  # A past time that a step has skipped.
            for after, before in pairwise(reversed(self.state.periods)):
                if before.end_ns + before.offset_ns < unix_ns:
                    return (current.end_ns - max(after.start_ns, before.end_ns)) / NS_PER_S
        return 0.0

    def _observe(self) -> Period:
        """Reads the system clock, records any step, and returns the current period."""
        periods = self.state.periods
        before_ns, wall_ns, now_ns = self.steady_ns(), self.source.wall_ns(), self.steady_ns()
        while now_ns - before_ns > STEP_NS_MIN // 10:  # A pause between reads looks like a step.
            before_ns, wall_ns, now_ns = now_ns, self.source.wall_ns(), self.steady_ns()
        last = periods[-1]
        if abs(wall_ns - now_ns - last.offset_ns) >= STEP_NS_MIN:
            if len(periods) >= PERIODS_MAX:
                periods.remove(min(periods[1:-1], key=lambda one: one.end_ns - one.start_ns))
            periods.append(Period(last.end_ns, now_ns, wall_ns - now_ns))
            self.state.stepped_ns = now_ns
        last.end_ns = now_ns  # After a step, both periods cover the time since the last reading.
        return periods[-1]
