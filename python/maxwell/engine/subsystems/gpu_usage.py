"""Turns one card's cumulative readings into one job's usage of that card."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.energy.gpu.monitor import HUNG_NS
from maxwell.energy.gpu.readings import POLL_NS
from maxwell.runtimes.command.process_tree import parent_pid
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.energy.gpu.readings import Reading

PJ_PER_UJ: Final = 1_000_000
SENSOR_ERROR_PERCENT: Final = 5
"""The error that is assumed for a card whose counter agrees with its power readings."""
SHORT_GAP_NS: Final = 30 * NS_PER_S
"""How long an unreadable card is assumed to keep its last power."""
LATE_NS: Final = 4 * POLL_NS
"""The age of a reading that the reserve for stopping covers."""
UNKNOWN_PID_READINGS: Final = 5
"""A process that /proc does not list may have just exited, unless this many readings name it."""


class CardUsage:
    """A card's energy above idle since the reading `start`.

    Attributes:
        energy_uj: never decreases. Later readings are set off against an estimate that it includes.
    """

    def __init__(self, start: Reading, limit_mw: int) -> None:
        self._start = self.reading = start
        self.limit_mw: Final = limit_mw
        self.energy_uj = 0
        self.is_shared = bool(start.pids) or start.idle_shared
        self._power_mw = 0
        self._unknown_uj = 0
        self._mismatch_percent = 0
        self._own_pids: set[int] = set()
        self._unknown_pids: dict[int, int] = {}

    @property
    def _measured_uj(self) -> int:
        return self.reading.above_idle_uj - self._start.above_idle_uj

    @property
    def _peak_mw(self) -> int:
        return max(self._power_mw, self.limit_mw - (self.reading.idle_mw or 0))

    @property
    def estimated_uj(self) -> int:
        return self.energy_uj - self._measured_uj

    @property
    def gaps(self) -> int:
        return self.reading.gaps - self._start.gaps + (self._start.gap is not None)

    @property
    def interval_uj(self) -> int:
        percent = max(100 if self.is_shared else SENSOR_ERROR_PERCENT, self._mismatch_percent)
        step_uj = (self.reading.idle_mw or 0) * POLL_NS // PJ_PER_UJ  # The counter's resolution.
        gap_uj = max(self.estimated_uj, self._unknown_uj)
        return self._measured_uj * percent // 100 + step_uj + gap_uj

    def update(self, reading: Reading, supervisor_pid: int | None, now_ns: int) -> None:
        if reading.at_ns != self.reading.at_ns and not self.is_shared:
            self.is_shared = reading.mps or self._has_foreign(reading.pids, supervisor_pid)
        if reading.power_mw is not None:
            self._power_mw = max(0, reading.power_mw - (reading.idle_mw or 0))
        elif (elapsed_ns := reading.at_ns - self.reading.at_ns) > 0:
            step_uj = reading.above_idle_uj - self.reading.above_idle_uj
            self._power_mw = min(self.limit_mw, step_uj * PJ_PER_UJ // elapsed_ns)
        self.reading = reading
        self._mismatch_percent = max(self._mismatch_percent, reading.mismatch_percent)
        self.energy_uj = max(self.energy_uj, self._measured_uj)
        if reading.gap:
            self.extrapolate(now_ns)
        self._unknown_uj = self.unbilled_max_uj(now_ns, is_frozen=False) if reading.gap else 0

    def extrapolate(self, now_ns: int) -> None:
        """Adds an estimate of the energy since the last reading."""
        unread_ns = max(0, now_ns - self.reading.at_ns)
        energy_pj = self._power_mw * min(unread_ns, SHORT_GAP_NS)
        if self.reading.gap != "lost":  # The card may still be working, so limits must hold.
            energy_pj += self._peak_mw * max(0, unread_ns - SHORT_GAP_NS)
        self.energy_uj = max(self.energy_uj, self._measured_uj + energy_pj // PJ_PER_UJ)

    def unbilled_max_uj(self, now_ns: int, *, is_frozen: bool) -> int:
        """Returns the most that a silent card can have used beyond `energy_uj` and the reserve."""
        unread_ns = now_ns - self.reading.at_ns
        if self.reading.gap is None:  # A longer silence means that this process was suspended.
            unread_ns = min(unread_ns, HUNG_NS)
        power_mw = self._power_mw if is_frozen else self._peak_mw
        return max(0, power_mw * (unread_ns - LATE_NS) // PJ_PER_UJ - self.estimated_uj)

    def is_gone(self, now_ns: int) -> bool:
        """Returns whether the card has been lost for longer than its energy is estimated."""
        return self.reading.gap == "lost" and now_ns - self.reading.at_ns > SHORT_GAP_NS

    def warnings(self) -> Iterator[str]:
        """Yields the reasons to doubt `energy_uj`. A reason always has the same text."""
        reading = self.reading
        if self.gaps and reading.last_gap == "reset":
            yield f"{reading.gap_message}; the bill continues from the new value"
        elif self.gaps:
            yield f"{reading.gap_message}; energy that cannot be read is estimated from its power"
        if self.is_shared:
            yield (
                f"{reading.uuid} is shared with processes that were not traced to this job; "
                "the job pays for the whole card"
            )
        if reading.counter_frozen and reading.power_mw is None:
            yield f"{reading.uuid} has a frozen counter and reports no power; energy may be missing"
        elif reading.counter_frozen or reading.source != "counter":
            yield f"{reading.uuid} has no working energy counter, so its power is integrated"
        elif self._mismatch_percent:
            yield f"the energy counter of {reading.uuid} disagrees with its power readings"

    def _has_foreign(self, pids: tuple[int, ...], supervisor_pid: int | None) -> bool:
        self._own_pids.intersection_update(pids)
        before, self._unknown_pids = self._unknown_pids, {}
        for pid in set(pids) - self._own_pids:
            ancestor = parent_pid(pid)
            while ancestor and ancestor != supervisor_pid:
                ancestor = parent_pid(ancestor)
            if ancestor is None:
                self._unknown_pids[pid] = before.get(pid, 0) + 1
            elif ancestor == supervisor_pid:
                self._own_pids.add(pid)
            else:
                return True
        return UNKNOWN_PID_READINGS in self._unknown_pids.values()
