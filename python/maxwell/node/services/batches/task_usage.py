"""Reads what a task and its sandboxes use, from the counters that their cells publish."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.engine.core.process_state import STATES

if TYPE_CHECKING:
    from maxwell._native import Slot
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.process_table import ProcessTable

_BUSY_STATES: Final = frozenset({"pending", "born", "ready", "running"})


class TaskUsage(NamedTuple):
    """The sums over a task and its sandboxes."""

    memory_bytes: int
    peak_bytes: int
    is_busy: bool
    """Whether it is starting, has a core or waits for one."""


def usage_of(processes: ProcessTable, task: ProcessEntry) -> TaskUsage:
    """Returns the usage of a task that has not ended."""
    slot = processes.slot(task)
    memory_bytes = slot.memory_bytes
    is_busy = _wants_core(task, slot)
    for sandbox in task.sandboxes.active:
        sandbox_slot = processes.slot(sandbox)
        memory_bytes += sandbox_slot.memory_bytes
        is_busy = is_busy or _wants_core(sandbox, sandbox_slot)
    return TaskUsage(memory_bytes, max(memory_bytes, peak_bytes(task, slot)), is_busy)


def peak_bytes(task: ProcessEntry, slot: Slot) -> int:
    """Returns the peak memory of a task's command or judge, plus that of its sandboxes."""
    # A task may allocate after its last sample, which only the memory that its exit frees shows.
    own_bytes = max(slot.memory_bytes_max, slot.discarded_bytes)
    return own_bytes + max(task.sandboxes.peak_bytes, task.sandboxes.active_peak_bytes)


def _wants_core(entry: ProcessEntry, slot: Slot) -> bool:
    return entry.is_alive and STATES.get(slot.state) in _BUSY_STATES
