"""Stores the cursors of unfinished batches.

Each start and exit of a job rewrites a cursor. A batch that may run more than `COUNT_MAX` jobs at
once therefore has a row for each active index, instead of a list in its cursor.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.config.batches import COUNT_MAX

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.config import JobRequest, ProcessConfig
    from maxwell.node.storage.state import PersistentState


def batch_number(key: str) -> int:
    """Returns the batch of a row of `PersistentState.batch_active`."""
    return int(key.partition("/")[0])


def _is_wide(config: JobRequest) -> bool:
    return (config.parallel or 0) > COUNT_MAX


class CursorStore:
    """Stages cursors by batch number."""

    def __init__(self, persistent: PersistentState) -> None:
        self._cursors = persistent.batch_cursors
        self._active = persistent.batch_active

    def load(self) -> dict[int, BatchCursor]:
        """Returns the committed cursors, with their active indexes."""
        cursors = self._cursors.load()
        for key, index in self._active.load().items():
            cursors[batch_number(key)].active.add(index)
        return cursors

    def save(self, number: int, config: ProcessConfig, cursor: BatchCursor) -> None:
        """Stages a cursor. Changes to its active indexes also need `activate` or `deactivate`."""
        self._cursors[number] = replace(cursor, active=set()) if _is_wide(config) else cursor

    def activate(self, number: int, config: ProcessConfig, indexes: Iterable[int]) -> None:
        """Records that jobs have left the queue."""
        for index in indexes if _is_wide(config) else ():
            self._active[f"{number}/{index}"] = index

    def deactivate(self, number: int, config: ProcessConfig, indexes: Iterable[int]) -> None:
        """Reverses `activate`."""
        for index in indexes if _is_wide(config) else ():
            del self._active[f"{number}/{index}"]

    def delete(self, number: int, config: ProcessConfig, cursor: BatchCursor) -> None:
        self.deactivate(number, config, cursor.active)
        del self._cursors[number]
