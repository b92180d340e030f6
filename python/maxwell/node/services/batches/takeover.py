"""Receives and gives up batches when their accounts move between nodes.

A batch is stored with its account, on that account's *home* node. While the home is down, another
node *adopts* both from the replicated ledger, and gives them back when the home returns.

An import, in either direction, calls `adopt` for each unfinished batch and `adopt_result` for each
finished one. These discard stored results that may be outdated, and `adopt_tasks` then stores the
replica's. A batch's *template* is its submission, and its *cursor* is its progress. Names can be
reused, so the time of submission tells a batch from its namesakes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.batch.status import taken_over
from maxwell.config.account_names import join_account, split_account

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.batch.core.results import ProvisionalResult
    from maxwell.batch.core.template import BatchTemplate
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.node.services.batches.active_batch import ActiveBatch
    from maxwell.node.services.batches.archive import BatchArchive
    from maxwell.node.services.batches.control import BatchControl
    from maxwell.node.services.batches.registry import BatchRegistry
    from maxwell.node.storage.task_store import BatchRecord, TaskStore
    from maxwell.records.api import models as api
    from maxwell.records.task_results import TaskResult


class BatchTakeover:
    """Applies the batches of a replica on behalf of `LedgerImporter`."""

    def __init__(
        self,
        engine: AuctionEngine,
        tasks: TaskStore,
        *,
        registry: BatchRegistry,
        archive: BatchArchive,
        control: BatchControl,
        publish: Callable[[api.What, api.Process], None],
    ) -> None:
        self._processes = engine.processes
        self._totals = engine.economy.ledger.batch_totals
        self._tasks = tasks
        self._registry = registry
        self._archive = archive
        self._control = control
        self._publish = publish

    def adopt(self, template: BatchTemplate, cursor: BatchCursor, spent_microusd: int = 0) -> str:
        """Continues a portable batch from another node's state, and returns its name here.

        `spent_microusd` is what counts against its total, including this node's calls in flight.
        """
        name = template.config.name
        self._archive.forget(name)
        batch = self._registry.active.get(name)
        if batch is not None and not template.is_same_batch(batch.core.template):
            # Another batch took the name while the home node was down. Use `NAME@HOME` instead.
            home = split_account(template.config.account).home or "home"
            config = replace(template.config, name=join_account(name, home))
            return self.adopt(replace(template, config=config), cursor, spent_microusd)
        if (limit := template.config.total_spend_max_microusd) is not None:
            # `open` adds the calls in flight again.
            self._totals.open(name, limit, spent_microusd - self._totals.reserved_microusd(name))
        if batch is None:
            self._registry.insert(template, cursor)
        else:
            self._catch_up(batch, template, cursor)
        return name

    def _catch_up(self, batch: ActiveBatch, template: BatchTemplate, cursor: BatchCursor) -> None:
        """Replaces this node's outdated copy of a batch that another node has held meanwhile."""
        known = batch.core.cursor
        if cursor.succeeded != known.succeeded or cursor.failed != known.failed:
            self._tasks.forget(batch.name)  # It lacks the results of tasks that ended elsewhere.
        self._registry.replace_cursor(batch, cursor)
        our_total = batch.core.config.total_spend_max_microusd or 0
        their_total = template.config.total_spend_max_microusd or 0
        if our_total == their_total:
            self._registry.save(batch)
        else:  # A limit can only be raised, so the higher one is the newer.
            self._control.raise_total(batch.name, max(our_total, their_total))

    def adopt_result(self, status: api.Process) -> bool:
        """Records that a batch has finished on another node, unless a namesake here prevails.

        That is an unfinished one, or a finished one that was submitted later. Returns whether the
        caller should go on to store the batch's tasks.
        """
        known = self._archive.statuses.get(status.name)
        if known is not None and known.submitted_at > status.submitted_at:
            return False
        batch = self._registry.active.get(status.name)
        if batch is None:
            self._archive.forget(status.name)
            self._archive.retain(replace(status, pid=self._processes.new_pid()))
        elif _describes(status, batch.core.template):
            self._tasks.forget(status.name)  # It lacks the results of tasks that ended elsewhere.
            self._registry.finish(batch, replace(status, pid=batch.number))
        return status.name in self._archive.statuses

    def adopt_tasks(
        self,
        name: str,
        record: BatchRecord,
        rows: Sequence[list[str]],
        results: Mapping[int, TaskResult],
        provisional: Mapping[int, ProvisionalResult],
    ) -> None:
        """Stores an adopted batch's task list and results; `archive` explains `provisional`."""
        batch = self._registry.active.get(name)
        if batch is None and name not in self._archive.statuses:
            return
        self._tasks.put(name, record, rows, results, provisional)
        if batch is None:
            self._archive.add_scores(self._archive.statuses[name])
            self._archive.limit_provisional_jobs(name)
        else:
            batch.core.cursor.scores = None  # They may have been counted from outdated results.
            batch.core.reload_queue()
            self._registry.save(batch)

    def drop(self, name: str) -> None:
        """Forgets a batch that another node now holds. Its jobs keep running."""
        self._archive.forget(name)
        if (batch := self._registry.active.get(name)) is None:
            return
        self._registry.remove(batch)
        self._tasks.forget(name)
        self._publish("ended", taken_over(batch.status()))


def _describes(status: api.Process, template: BatchTemplate) -> bool:
    has_same_account = status.account == template.config.account
    return has_same_account and status.submitted_at == template.submitted_at
