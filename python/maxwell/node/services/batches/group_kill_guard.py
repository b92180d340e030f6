"""Stops a task before the kernel would kill the whole node for lack of memory.

Under `memory.oom.group`, which Kubernetes sets, the kernel kills a container with all that is in
it. So the node does what the kernel would do elsewhere, and `host_kills` has the task repeated.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final

from maxwell.engine.core.host_kills import STOPPED_FOR_MEMORY, record_host_kill
from maxwell.node.services.batches.task_usage import usage_of

if TYPE_CHECKING:
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.services.batches.machine_room import MachineReadings

_MARGIN_BYTES: Final = 48 << 20
"""Less than the reserve of `machine_room`, so that a task is not started only to be stopped."""
_GROWTH_BYTES_PER_CORE_S: Final = 2 << 30
"""About the rate at which one core can fill new pages."""
_INTERVAL_S_MIN: Final = 0.005
_INTERVAL_S_MAX: Final = 1.0
_RELEASE_S: Final = 0.2
"""The time for a stopped task to free its memory."""
_SMALL_DIVISOR: Final = 4  # A task frees little if the largest one has this many times its memory.


class GroupKillGuard:
    """Reads the free memory more often as it runs out."""

    def __init__(self, engine: AuctionEngine, host: MachineReadings) -> None:
        self._engine = engine
        self._host = host
        self._due_s = 0.0
        self._release_due_s = 0.0
        self._stopped_at_bytes: int | None = None
        """The free memory when the last task was stopped, unless the margin has returned."""

    def wait_s(self) -> float:
        """Returns the time until `poll` is due."""
        if not self._engine.processes.current:
            return math.inf
        return max(0, self._due_s - self._host.clock.monotonic_s())

    def poll(self) -> None:
        if self.wait_s():
            return
        now_s = self._host.clock.monotonic_s()
        if (free_bytes := self._host.bytes_until_group_kill()) is None:
            self._due_s = math.inf
            return
        growth = _GROWTH_BYTES_PER_CORE_S * self._engine.config.cells
        interval_s = (free_bytes - _MARGIN_BYTES) / growth
        self._due_s = now_s + min(max(interval_s, _INTERVAL_S_MIN), _INTERVAL_S_MAX)
        if free_bytes >= _MARGIN_BYTES:
            self._stopped_at_bytes = None
            return
        if self._stopped_at_bytes is not None:  # Only a further fall justifies another stop.
            # It must halve while the last task may still be freeing memory, or later fall by 1/8.
            eighths = 4 if now_s < self._release_due_s else 7
            if free_bytes > self._stopped_at_bytes * eighths // 8:
                return
        if (task := self._victim()) is not None:
            self._release_due_s, self._stopped_at_bytes = now_s + _RELEASE_S, free_bytes
            self._stop(task)

    def _victim(self) -> ProcessEntry | None:
        """Returns the youngest task, other than a sleeping one that would free little."""
        processes = self._engine.processes
        usages = {
            task: usage_of(processes, task)
            for task in processes.current.values()
            if task.is_batch_job and task.is_alive and task.kill_status is None
        }
        largest_bytes = max((usage.memory_bytes for usage in usages.values()), default=0)
        worthwhile = (
            task
            for task, usage in usages.items()
            if usage.is_busy or usage.memory_bytes >= largest_bytes // _SMALL_DIVISOR
        )
        return max(worthwhile, key=lambda task: task.pid, default=None)

    def _stop(self, task: ProcessEntry) -> None:
        record_host_kill(task)
        placement = self._engine.placement
        for entry in (task, *task.sandboxes.active):
            placement.kill(entry.name, STOPPED_FOR_MEMORY)
            placement.kill(entry.name, STOPPED_FOR_MEMORY)  # This one ends the grace period.
        placement.apply_kills()
