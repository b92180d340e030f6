"""Records that Linux has ejected the kernel scheduler, and attaches it again.

The cells notice both changes themselves, and switch schedulers without waiting for the engine.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.engine.core.worker_protocol import SchedulerFallback
from maxwell.errors import NodeError

if TYPE_CHECKING:
    from maxwell.engine.cells.pool import CellPool
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import CellEvent

HOTPLUG_DELAY_S: Final = 1
"""CPUs usually go offline or online in groups, and each would eject the scheduler again."""
FIRST_DELAY_S: Final = 60
DELAY_S_MAX: Final = 3_600
"""Also the time after which an attached scheduler's earlier failures are forgotten."""
_HOTPLUG: Final = re.compile(r"cpu \d+ going o(n|ff)line|hotplug")


class EjectionMonitor(Subsystem):
    """Logs each ejection and the CPU time that commands used in the gap, and reloads."""

    event_types = (SchedulerFallback,)

    def __init__(self, engine: EngineContext, cells: CellPool) -> None:
        self._engine = engine
        self._cells = cells
        self._next_delay_s = FIRST_DELAY_S
        self._attached_s = 0.0
        self._reload_s: float | None = None

    @property
    def _now_s(self) -> float:
        return self._engine.clock.elapsed_ns / 1e9

    def poll(self) -> None:
        if self._reload_s is None:
            if (reason := self._cells.ejection_reason) is not None:
                self._on_ejection(reason)
        elif self._now_s >= self._reload_s and self._engine.stopping is None:
            self._reload()

    def _on_ejection(self, reason: str) -> None:
        engine, dump = self._engine, self._cells.ejection_dump
        engine.journal.event("scheduler_ejected", engine.clock.elapsed_ns, reason=reason, dump=dump)
        if self._now_s - self._attached_s >= DELAY_S_MAX:
            self._next_delay_s = FIRST_DELAY_S
        delay_s = HOTPLUG_DELAY_S if _HOTPLUG.search(reason) else self._back_off()
        self._retry_after(delay_s, f"Linux ejected the kernel scheduler ({reason})")

    def _reload(self) -> None:
        try:
            self._cells.reload_scheduler()
        except NodeError as error:
            self._retry_after(self._back_off(), error.message)
            return
        self._reload_s, self._attached_s = None, self._now_s
        self._engine.journal.event("scheduler_reloaded", self._engine.clock.elapsed_ns)

    def _back_off(self) -> int:
        delay_s, self._next_delay_s = self._next_delay_s, min(2 * self._next_delay_s, DELAY_S_MAX)
        return delay_s

    def _retry_after(self, delay_s: int, problem: str) -> None:
        self._reload_s = self._now_s + delay_s
        self._engine.warn(f"{problem}; jobs use the freezer until it is reloaded in {delay_s:,} s")

    def on_event(self, entry: ProcessEntry, event: CellEvent) -> None:
        assert isinstance(event, SchedulerFallback)
        self.poll()  # Log the cause before its effects.
        self._engine.journal.event(
            "scheduler_fallback", event.t_ns, process=entry.name, gap_cpu_ns=event.gap_cpu_ns
        )
