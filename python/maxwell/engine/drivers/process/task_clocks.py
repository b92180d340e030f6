"""Samples a batch's running tasks, so that pauses and waits for a core extend their timeouts."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.engine.core.clock import EPOCH_NS
from maxwell.engine.core.process_state import STATES
from maxwell.engine.core.task_clock import IDLE_NS_MAX, Activity, TaskClock
from maxwell.records.exit_status import ExitStatus
from maxwell.units import NS_PER_S, format_duration

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext

IDLE_TIMEOUT: Final = ExitStatus(
    "deadline", "timeout", f"was idle for {format_duration(IDLE_NS_MAX)}, and has no --timeout"
)
_LATE_NS: Final = 5 * EPOCH_NS
"""An engine that was away for longer may have kept its processes waiting meanwhile."""
_STOPPED_NS: Final = 2 * NS_PER_S
"""One that was away for this long was stopped, or its container or machine was."""
_INTERVAL_NS_PER_TASK: Final = 500_000
"""Lengthens the interval between samples beyond 200 tasks, which bounds their share of time."""


class TaskClocks:
    """Samples the counters that the cells publish, and notices if the engine itself stood still."""

    def __init__(self, engine: EngineContext) -> None:
        self._engine = engine
        self._source = engine.clock.source
        self._clocks: dict[ProcessEntry, TaskClock] = {}
        self._seen_boot_ns = 0
        self._due_ns = 0

    def start(self, entry: ProcessEntry, limit_ns: int | None) -> TaskClock:
        self._account_for_absence()
        entry.launch.clock = self._clocks[entry] = TaskClock(limit_ns, self._source.monotonic_ns())
        return entry.launch.clock

    def stop(self, entry: ProcessEntry) -> None:
        if entry in self._clocks:
            self._account_for_absence()
            del self._clocks[entry]

    def update(self, entry: ProcessEntry) -> None:
        """Samples one process, whose limit is about to be checked."""
        if (clock := self._clocks.get(entry)) is not None:
            self._account_for_absence()
            clock.add(self._activity_of(entry), self._source.monotonic_ns())

    def on_epoch(self) -> list[ProcessEntry]:
        """Samples all processes if that is due, and returns those that get `IDLE_TIMEOUT`."""
        if not self._clocks:
            return []
        self._account_for_absence()
        if (now_ns := self._source.monotonic_ns()) < self._due_ns:
            return []
        self._due_ns = now_ns + _INTERVAL_NS_PER_TASK * len(self._clocks)
        for entry, clock in self._clocks.items():
            clock.add(self._activity_of(entry), now_ns)
        return [
            entry
            for entry, clock in self._clocks.items()
            if clock.idle_ns >= IDLE_NS_MAX and clock.limit_ns is None and entry.config.judge
        ]

    def _account_for_absence(self) -> None:
        """Counts a time in which the engine did not run as a wait for a core, or as a pause."""
        boot_ns = self._source.boot_ns()  # Unlike monotonic time, it includes a suspension.
        away_ns, self._seen_boot_ns = boot_ns - self._seen_boot_ns, boot_ns
        if away_ns <= _LATE_NS:
            return
        was_stopped = away_ns >= _STOPPED_NS
        for entry, clock in self._clocks.items():
            activity = self._activity_of(entry)
            is_paused = was_stopped or activity.is_paused
            activity = activity._replace(wants_core=True, is_paused=is_paused)
            clock.add(activity, self._source.monotonic_ns())
            clock.was_paused |= was_stopped

    def _activity_of(self, task: ProcessEntry) -> Activity:
        wants_core = is_calling = is_paused = False
        cpu_ns: dict[int, int] = {}
        for entry in (task, *task.sandboxes.active):
            slot = self._engine.read_meter(entry) if entry.is_alive else None
            if slot is None or slot.pid != entry.pid:  # Its cell does not know it yet.
                wants_core |= entry.is_alive
                continue
            cpu_ns[entry.pid] = slot.cpu_ns
            is_calling |= _is_calling(entry)
            is_throttled = entry.gpu is not None and entry.gpu.is_throttled
            if entry.shows_pause(slot) and not is_throttled:
                is_paused |= entry is task  # A task can pause its own sandboxes.
            else:
                wants_core |= STATES.get(slot.state) != "blocked"
        return Activity(wants_core, is_calling, is_paused or task.awaits_resume, cpu_ns)


def _is_calling(entry: ProcessEntry) -> bool:
    if entry.calls is None:
        return False
    calls = entry.calls.gateway.calls
    return bool(calls.in_flight or calls.is_waiting or entry.call_status.wait or entry.is_held)
