"""Records that Linux has ejected the kernel scheduler.

The cells detect an ejection themselves and switch to the freezer without waiting for the engine.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.engine.core.worker_protocol import SchedulerFallback

if TYPE_CHECKING:
    from maxwell.engine.cells.pool import CellPool
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import CellEvent


class EjectionMonitor(Subsystem):
    """Logs an ejection once, and the CPU time that each command used before it was frozen."""

    event_types = (SchedulerFallback,)

    def __init__(self, engine: EngineContext, cells: CellPool) -> None:
        self._engine = engine
        self._cells = cells
        self._is_logged = False

    def poll(self) -> None:
        if self._is_logged or (reason := self._cells.ejection_reason) is None:
            return
        self._is_logged = True
        engine = self._engine
        dump = self._cells.ejection_dump
        engine.journal.event("scheduler_ejected", engine.clock.elapsed_ns, reason=reason, dump=dump)
        engine.warn(
            f"Linux ejected the kernel scheduler ({reason}); jobs use the freezer until the node "
            "restarts"
        )

    def on_event(self, entry: ProcessEntry, event: CellEvent) -> None:
        assert isinstance(event, SchedulerFallback)
        self.poll()  # Log the cause before its effects.
        self._engine.journal.event(
            "scheduler_fallback", event.t_ns, process=entry.name, gap_cpu_ns=event.gap_cpu_ns
        )
