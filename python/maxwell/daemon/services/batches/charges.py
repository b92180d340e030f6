"""Records what accounts have paid for the tasks of portable batches; see `batch.core.charges`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.batch.core.charges import apply_charges
from maxwell.config.batches import split_member_name

if TYPE_CHECKING:
    from maxwell.daemon.services.batches.archive import BatchArchive
    from maxwell.daemon.services.batches.registry import BatchRegistry
    from maxwell.daemon.storage.task_store import TaskStore
    from maxwell.records.call_approvals import CallUsage


class TaskCharges:
    """Stores the ledger's charges by task, and corrects the tasks that have already ended."""

    def __init__(self, tasks: TaskStore, registry: BatchRegistry, archive: BatchArchive) -> None:
        self._tasks = tasks
        self._registry = registry
        self._archive = archive

    def has_charges(self, name: str) -> bool:
        """Returns whether `charge` decides a batch's bill; see `BatchCursor.has_charges`."""
        batch = self._registry.active.get(name)
        return batch is not None and batch.core.cursor.has_charges

    def charge(self, name: str, job: str, process: str, used: CallUsage) -> None:
        """Records what the account has paid so far for one process of a batch's job."""
        _, index = split_member_name(job)
        charges = self._tasks.charges(name, index)
        if charges.get(process) == used:
            return
        if process in charges or self._has_started(name, index):
            self.set_charges(name, index, charges | {process: used})

    def _has_started(self, name: str, index: int) -> bool:
        batch = self._registry.active.get(name)
        if batch is not None and index in batch.core.cursor.active:
            return True
        # A replaced process may make its first call after the task has ended.
        return self._tasks.result(name, index) is not None

    def set_charges(self, name: str, index: int, charges: dict[str, CallUsage]) -> None:
        """Replaces a task's charges, and corrects its cost even if its batch has finished."""
        self._tasks.set_charges(name, index, charges)
        if (batch := self._registry.active.get(name)) is not None:
            if apply_charges(batch.core.results, batch.core.cursor, index):
                self._registry.save(batch)
        else:
            self._archive.apply_charges(name, index)
