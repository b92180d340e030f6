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

    from maxwell.cluster.core.batch_pacing import BatchPacing
    from maxwell.cluster.http.batches.jobs import PortableBatch

WINDOW_MIN: Final = 16
WINDOW_MAX: Final = 512
"""Bounds of the window, which has two rows for each core in the cluster."""
PACED_ROWS_PER_NODE: Final = 2
"""The limit for a batch that waits for its model provider, since waiting rows are republished."""


class BatchWindow:
    """Shares the waiting rows among the batches that this node holds."""

    def __init__(self, pacing: BatchPacing) -> None:
        self._pacing = pacing
        self._total = self._each = WINDOW_MIN  # The window in rows, and each batch's part of it.
        self._nodes = 1
        self._next: defaultdict[Hashable, dict[PortableBatch, None]] = defaultdict(dict)
        """The batches that have room for rows, in order of their turns, by requirements."""
        self._fed: dict[Hashable, set[PortableBatch]] = {}
        """The batches that have had a turn and may still have waiting rows."""

    def resize(self, nodes: int, cores: int, batches: Iterable[PortableBatch]) -> None:
        """Adapts to the size of the cluster and the number of batches."""
        queues, before = [batch for batch in batches if batch.state.startable], self._each
        self._nodes = max(1, nodes)
        self._total = min(max(WINDOW_MIN, 2 * cores), WINDOW_MAX)
        self._each = max(1, self._total // max(1, len(queues)))
        self._fed = {key: fed for key, fed in self._fed.items() if any(b.waiting for b in fed)}
        for batch in queues:
            if self._each > before or batch.template.is_paced or _starts_here(batch):
                self.request(batch)

    def _rows_max(self, batch: PortableBatch) -> int:
        is_paced = batch.template.is_paced
        rows_max = min(self._each, PACED_ROWS_PER_NODE * self._nodes) if is_paced else self._each
        if _starts_here(batch):
            return min(rows_max, self._pacing.starts(batch.state.name, batch.template))
        return rows_max

    def request(self, batch: PortableBatch) -> None:
        """Gives a batch a turn once half of its rows are gone, so that indexes come in groups."""
        rows_max = self._rows_max(batch)
        if batch.state.queued and rows_max and 2 * len(batch.waiting) <= rows_max:
            self._next[_requirements(batch)][batch] = None

    def take_turns(self) -> dict[int, int]:
        """Returns `SyncBatches.last_indexes` for the batches whose turn has come."""
        wanted: dict[int, int] = {}
        for key, line in list(self._next.items()):
            fed = self._fed[key] = {batch for batch in self._fed.get(key, ()) if batch.waiting}
            while line and len(fed) < self._total:
                del line[batch := next(iter(line))]
                fed.add(batch)
                room = self._rows_max(batch) - len(batch.waiting)
                wanted[batch.state.number] = batch.state.last_index + room
            if not line:
                del self._next[key]
        return wanted


def _starts_here(batch: PortableBatch) -> bool:
    """Returns whether a batch's jobs bypass the queue, and start as soon as they have a row."""
    return batch.template.vm is not None and batch.template.vm.is_implicit


def _requirements(batch: PortableBatch) -> Hashable:
    row = batch.template
    return row.home, row.account, row.funds, row.cores, row.gpus, row.memory_bytes, row.providers
