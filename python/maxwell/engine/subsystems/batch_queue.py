"""Enforces `parallel` in a fleet run. For the daemon, see `maxwell.node.services.batches`."""

from __future__ import annotations

from collections import defaultdict, deque
from typing import TYPE_CHECKING

from maxwell.engine.core.subsystem_interface import Subsystem

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext


class BatchQueue(Subsystem):
    """Starts a batch's next queued job, by calling `place`, whenever one of its jobs exits.

    `entries` is a live view of the processes that have not exited.
    """

    def __init__(
        self,
        engine: EngineContext,
        entries: Collection[ProcessEntry],
        place: Callable[[ProcessEntry], None],
    ) -> None:
        self._engine = engine
        self._place = place
        self._entries = entries
        self._count = len(entries)
        self._slots: list[ProcessEntry] = []
        """The latest job in each slot of each batch."""
        self._queues: defaultdict[str, deque[ProcessEntry]] = defaultdict(deque)
        for entry in entries:
            if entry.config.parallel is not None:
                entry.waits.for_batch_slot = entry.config.index > entry.config.parallel
                (
                    self._queues[entry.config.batch] if entry.waits.for_batch_slot else self._slots
                ).append(entry)

    def poll(self) -> None:
        """Starts a queued job in place of each batch job that has exited."""
        if len(self._entries) == self._count:
            return
        self._count = len(self._entries)
        now_ns = self._engine.clock.elapsed_ns
        for slot, entry in enumerate(self._slots):
            queue = self._queues[entry.config.batch]
            while entry.exit_status is not None and queue:
                entry = self._slots[slot] = queue.popleft()
                entry.waits.for_batch_slot = False
                if entry.exit_status is None and entry.config.start_after_ns <= now_ns:
                    self._place(entry)
