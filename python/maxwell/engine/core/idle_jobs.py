"""Chooses the jobs that a daemon's settlement can skip because they only pay rent.

A cell charges the rent in shared memory either way, so skipping a job only delays the ledger's
record of it. The engine's work then follows the jobs that change, not the jobs that exist.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

from maxwell.engine.core.process_state import STATES

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from maxwell._native import Slot, Slots
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.process_table import ProcessTable

SWEEP_JOBS: Final = 64
"""The most idle jobs, longest idle first, that are settled anyway each second."""
SWEEP_SETTLEMENTS: Final = 60
"""The number of settlements in which that sweep should reach every idle job: about a minute."""
RENT_DIVISOR: Final = 8
"""An idle job is settled once rent has taken an eighth of its balance.

Top-ups and the warning before a limit therefore come while most of the balance is left.
"""


class IdleJobs:
    """Moves jobs between the process table's `awake` and `idle` sets.

    Args:
        slots: the table's meter slots.
        has_timer: returns whether a job's driver must see it at every settlement.
    """

    def __init__(
        self, processes: ProcessTable, slots: Slots, has_timer: Callable[[ProcessEntry], bool]
    ) -> None:
        self._processes = processes
        self._slots = slots
        self._has_timer = has_timer

    def wake_changed(self) -> None:
        """Wakes the idle jobs whose counters have changed."""
        if idle := self._processes.idle:
            for entry in filter(None, map(idle.get, self._slots.take_changed())):
                self._processes.wake(entry)

    def sweep(self) -> None:
        """Wakes the jobs that have been idle longest, or all of a small node's."""
        count = len(self._processes.idle)
        if len(self._processes.current) > SWEEP_JOBS:
            count = min(SWEEP_JOBS, -(-count // SWEEP_SETTLEMENTS))
        for entry in list(islice(self._processes.idle.values(), count)):
            self._processes.wake(entry)

    def rest(self, settled: Mapping[int, Slot]) -> None:
        """Marks as idle the jobs of a settlement that have done nothing since the previous one."""
        for pid, slot in settled.items():
            entry = self._processes.awake.get(pid)
            if entry is not None and slot.pid == pid and self._is_idle(entry, slot):
                self._slots.watch(entry.slot_index, slot, slot.purse // RENT_DIVISOR)
                self._processes.rest(entry)

    def _is_idle(self, entry: ProcessEntry, slot: Slot) -> bool:
        is_broke = STATES.get(slot.state) == "broke" and not entry.awaits_resume
        if (
            entry.funds.is_low(slot)
            or entry.funds.needs_refill(slot)
            or (entry.config.funding.is_refilled and is_broke)
        ):
            return False  # It needs a top-up as soon as its account has credits, or a warning.
        calls = entry.calls
        is_stopping = calls is not None and (calls.is_exhausted or calls.refused_loop.is_stopping)
        return entry.trend.is_steady and not (
            is_stopping or entry.revoking or self._has_timer(entry)
        )
