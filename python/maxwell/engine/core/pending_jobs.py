"""Decides when placement looks at the jobs that have not started."""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING

from maxwell.engine.core.clock import LARGE_FLEET_SETTLE_EPOCHS, LARGE_FLEET_SIZE

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.process_table import ProcessTable
    from maxwell.engine.core.subsystem_interface import EngineContext


class PendingJobs:
    """Scans the pending jobs every epoch, or a long queue only when it may have changed.

    That is after income is paid, and when any job is added, exits or reaches its start time.
    """

    def __init__(self, engine: EngineContext, processes: ProcessTable) -> None:
        self._engine = engine
        self._processes = processes
        self._scanned = (0, 0)  # `_membership` at the last scan.
        self._next_start_ns: float = inf

    def rescan(self) -> None:
        """Makes the next epoch scan the queue."""
        self._next_start_ns = 0

    def take_due(self) -> Iterator[ProcessEntry]:
        """Yields the jobs to try to start in this epoch."""
        if not self._needs_scan():
            return
        now_ns = self._engine.clock.elapsed_ns
        self._scanned, self._next_start_ns = self._membership, inf
        for entry in list(self._processes.pending.values()):
            if entry.config.start_after_ns > now_ns:
                self._next_start_ns = min(self._next_start_ns, entry.config.start_after_ns)
            elif not (entry.waits.for_batch_slot or entry.waits.for_resources):
                yield entry

    @property
    def _membership(self) -> tuple[int, int]:
        """A value that changes whenever a job is added or exits."""
        return self._processes.last_pid, len(self._processes.current)

    def _needs_scan(self) -> bool:
        clock = self._engine.clock
        return (
            len(self._processes.pending) <= LARGE_FLEET_SIZE
            or clock.is_virtual  # Released runs must replay exactly.
            or self._engine.epoch % LARGE_FLEET_SETTLE_EPOCHS == 1  # Income has just been paid.
            or self._membership != self._scanned
            or clock.elapsed_ns >= self._next_start_ns
        )
