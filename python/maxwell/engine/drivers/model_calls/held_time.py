"""Measures the time in which jobs only wait for model calls that Maxwell holds.

That time does not count towards a time limit. A job that computes meanwhile is not only waiting.
Nor does the time of a trial count if its reply is discarded, or a wait for a flex tier.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from maxwell.engine.core.process_state import STATES
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.process_table import ProcessTable

_SAMPLE_NS: Final = 80_000_000
_BUSY_FACTOR: Final = 10
"""CPU time makes a job busy for ten times as long, so one that uses a tenth of a core always is."""
_BUSY_NS_MAX: Final = NS_PER_S


@dataclass(slots=True)
class _Sample:
    at_ns: int
    cpu_ns: int | None = None
    busy_ns: int = 0
    """How much longer the job counts as busy."""


class HeldTime:
    """Adds to each job's `held_ns`.

    Args:
        processes: returns the engine's jobs.
        has_auction: whether a job can be runnable without getting CPU time.

    Attributes:
        common_ns: the time in which every running job has only waited.
    """

    def __init__(self, processes: Callable[[], ProcessTable], *, has_auction: bool) -> None:
        self._processes = processes
        self._has_auction = has_auction
        self._held: dict[ProcessEntry, _Sample] = {}
        self._sample_at_ns = 0
        self.common_ns = 0

    def track(self, entry: ProcessEntry, now_ns: int, *, is_held: bool) -> None:
        """Notes whether a job has calls, and Maxwell holds all of them."""
        if is_held:
            self._held.setdefault(entry, _Sample(now_ns))
        elif (sample := self._held.pop(entry, None)) and sample.cpu_ns is not None:
            self._add(entry, sample, now_ns)

    def excuse(self, entry: ProcessEntry, lost_ns: int) -> None:
        """Adds the time lost to a reply that the gateway discarded, to repeat its call."""
        entry.call_status.held_ns += lost_ns
        if self._processes().live_count == 1:
            self.common_ns += lost_ns

    def poll(self, now_ns: int) -> None:
        """Samples the held jobs if that is due."""
        if self._held and now_ns >= self._sample_at_ns:
            self._sample_at_ns = now_ns + _SAMPLE_NS
            added = [self._add(entry, sample, now_ns) for entry, sample in self._held.items()]
            if len(added) == self._processes().live_count:
                self.common_ns += min(added)

    def _add(self, entry: ProcessEntry, sample: _Sample, now_ns: int) -> int:
        slot, elapsed_ns = self._processes().slot(entry), now_ns - sample.at_ns
        used_ns = 0 if sample.cpu_ns is None else max(0, slot.cpu_ns - sample.cpu_ns)
        # If this is negative, the job was busy throughout, and the excess carries over.
        idle_ns = elapsed_ns - sample.busy_ns - used_ns * _BUSY_FACTOR
        sample.at_ns, sample.cpu_ns = now_ns, slot.cpu_ns
        sample.busy_ns = min(_BUSY_NS_MAX, max(0, -idle_ns))
        if idle_ns <= 0 or (self._has_auction and STATES.get(slot.state) in {"ready", "broke"}):
            return 0
        entry.call_status.held_ns += idle_ns
        return idle_ns
