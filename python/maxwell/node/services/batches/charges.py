"""Records what accounts have paid for the tasks of batches; see `batch.core.charges`.

A portable batch keeps *charges*: for each task, the cost of each of its processes' model calls.
They decide the task's cost, because the job's own bill may be incomplete if its node was lost.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from maxwell.batch.core.charges import apply_charges, apply_correction
from maxwell.config.batches import split_member_name
from maxwell.records.call_approvals import corrected_usage

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.batch.core.results import TaskResults
    from maxwell.market.batch_totals import BatchTotals
    from maxwell.node.services.batches.archive import BatchArchive
    from maxwell.node.services.batches.registry import BatchRegistry
    from maxwell.node.storage.interrupted_calls import LostJob
    from maxwell.node.storage.task_store import TaskStore
    from maxwell.records.bill_corrections import BillCorrection
    from maxwell.records.call_approvals import CallUsage


class TaskCharges:
    """Stores the ledger's charges by task, and corrects the tasks that have already ended."""

    def __init__(
        self, tasks: TaskStore, registry: BatchRegistry, archive: BatchArchive, totals: BatchTotals
    ) -> None:
        self._totals = totals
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
        self._correct_costs(name, partial(apply_charges, index=index))

    def correct(
        self,
        name: str,
        lost: LostJob,
        pids: Collection[int],
        correction: BillCorrection,
        *,
        is_active: bool,
    ) -> None:
        """Corrects a batch for a process that this node has lost. A namesake stays as it is.

        Args:
            name: the batch.
            lost: the process.
            pids: its number, and those of its job's later processes.
            correction: the change of its bill.
            is_active: whether its job has yet to end, and to hand its usage to the task.
        """
        _, index = split_member_name(lost.name)
        charges, key = self._tasks.charges(name, index), str(lost.number)
        difference = correction.difference
        # A portable batch has a charge for each process. A local one has only its tasks' results.
        if key in charges:
            self._totals.correct(name, difference.cost_microusd)
            self.set_charges(
                name, index, charges | {key: corrected_usage(charges[key], difference)}
            )
            return

        def correct_local(results: TaskResults, cursor: BatchCursor) -> bool:
            if not (is_active or apply_correction(results, cursor, index, pids, correction)):
                return False
            if not (is_active and lost.is_continued):  # Credits are added at each attempt's end.
                cursor.paid_credits -= correction.refund_credits
            self._totals.correct(name, difference.cost_microusd)
            return True

        self._correct_costs(name, correct_local)

    def _correct_costs(
        self, name: str, correct: Callable[[TaskResults, BatchCursor], bool]
    ) -> None:
        if (batch := self._registry.active.get(name)) is None:
            self._archive.correct_costs(name, correct)
        elif correct(batch.core.results, batch.core.cursor):
            if batch.core.cursor.pick is not None:
                batch.core.reload_queue()
            self._registry.save(batch)
