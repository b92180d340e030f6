"""Decides how many rows of each batch may wait for a node.

The batches divide one window equally. If there are too many for a row each, they take turns. Only
batches with the same requirements take turns with each other, so that jobs which no node can run,
or which have no funds, do not block the rest.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable

    from maxwell.cluster.http.batch_jobs import Batch

WINDOW_MIN: Final = 16
WINDOW_MAX: Final = 512
"""Bounds of the window, which has two rows for each core in the cluster."""


class BatchWindow:
    """Shares the waiting rows among the batches that this node holds."""

    def __init__(self) -> None:
        self._total = self._each = WINDOW_MIN
        self._next: defaultdict[Hashable, dict[Batch, None]] = defaultdict(dict)
        """The batches that have room for rows, in order of their turns, by requirements."""
        self._fed: dict[Hashable, set[Batch]] = {}
        """The batches that have had a turn and may still have waiting rows."""

    def resize(self, cores: int, batches: Iterable[Batch]) -> None:
        """Adapts to the size of the cluster and the number of batches."""
        queues, before = [batch for batch in batches if batch.state.startable], self._each
        self._total = min(max(WINDOW_MIN, 2 * cores), WINDOW_MAX)
        self._each = max(1, self._total // max(1, len(queues)))
        self._fed = {key: fed for key, fed in self._fed.items() if any(b.waiting for b in fed)}
        for batch in queues if self._each > before else ():
            self.request(batch)

    def request(self, batch: Batch) -> None:
        """Gives a batch a turn once half of its rows are gone, so that indexes come in groups."""
        if batch.state.queued and 2 * len(batch.waiting) <= self._each:
            self._next[_requirements(batch)][batch] = None

    def take_turns(self) -> dict[int, int]:
        """Returns `SyncBatches.last_indexes` for the batches whose turn has come."""
        wanted: dict[int, int] = {}
        for key, line in list(self._next.items()):
            fed = self._fed[key] = {batch for batch in self._fed.get(key, ()) if batch.waiting}
            while line and len(fed) < self._total:
                del line[batch := next(iter(line))]
                fed.add(batch)
                room = self._each - len(batch.waiting)
                wanted[batch.state.number] = batch.state.last_index + room
            if not line:
                del self._next[key]
        return wanted


def _requirements(batch: Batch) -> Hashable:
    row = batch.template
    providers = row.vm and row.vm.providers
    return row.home, row.account, row.funds, row.cores, row.gpus, row.memory_bytes, providers
