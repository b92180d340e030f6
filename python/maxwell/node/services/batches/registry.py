"""Holds a node's unfinished batches, and stages their changes for the next commit."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from maxwell.batch.core.batch import Batch
from maxwell.batch.core.total import Spending
from maxwell.market.batch_totals import CostMeter
from maxwell.node.services.batches.active_batch import ActiveBatch
from maxwell.node.services.batches.code_watch import CodeWatch
from maxwell.node.services.batches.directories import TaskDirectories
from maxwell.node.storage.cursor_store import CursorStore
from maxwell.node.storage.task_store import StoredResults
from maxwell.records.model_bill import total

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.batch.core.template import BatchTemplate
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.prepared_workload import PreparedWorkload
    from maxwell.node.rpc.batch_messages import ClusterBatch
    from maxwell.node.services.batches.archive import BatchArchive
    from maxwell.node.services.reward_funding import SponsorManager
    from maxwell.node.storage.state import PersistentState
    from maxwell.records.api import models as api


class ChangeLog:
    """Tracks, by number, which portable batches `cluster_sync` must report to the cluster.

    Attributes:
        pending: those that have changed since their last report, or that may change with time.
        known: those that have been reported.
        reports: the last report of each, unless the next one must be complete.
    """

    def __init__(self) -> None:
        self.pending: Final[dict[int, ActiveBatch]] = {}
        self.known: Final[dict[int, ActiveBatch]] = {}
        self.reports: Final[dict[int, ClusterBatch]] = {}
        self._ended: set[int] = set()

    def mark(self, batch: ActiveBatch) -> None:
        """Has the next sync look at a batch, if it is portable."""
        if batch.core.template.is_portable:
            self.pending[batch.number] = batch

    def resend(self, batch: ActiveBatch) -> None:
        """Has the next sync report all of a batch, including its template."""
        self.reports.pop(batch.number, None)
        self.mark(batch)

    def record(self, batch: ActiveBatch, report: ClusterBatch) -> None:
        """Notes a report. A batch that waits for a delay or its total stays pending."""
        self.known[batch.number] = batch
        self.reports[batch.number] = report
        if report.startable or not (batch.core.has_next or batch.core.has_delayed):
            del self.pending[batch.number]

    def remove(self, batch: ActiveBatch) -> None:
        """Notes that a batch has finished or left this node."""
        self.pending.pop(batch.number, None)
        self.reports.pop(batch.number, None)
        if self.known.pop(batch.number, None) is not None:
            self._ended.add(batch.number)

    def take_ended(self) -> set[int]:
        """Returns the known batches that were removed since the last call."""
        ended = self._ended
        self._ended = set()
        return ended


class BatchRegistry:
    """The unfinished batches. Each change to one must be followed by `save`.

    Args:
        archive: receives the batches that finish.
        sponsors: keeps a batch's rewards open until then.
        publish: sends a batch's lifecycle event to the API process.

    Attributes:
        active: the batches by name.
        changes: the portable ones that the cluster has yet to hear about.
        directories: the working directories of the active tasks.
    """

    def __init__(
        self,
        engine: AuctionEngine,
        persistent: PersistentState,
        archive: BatchArchive,
        sponsors: SponsorManager,
        publish: Callable[[api.What, api.Process], None],
    ) -> None:
        self._clock = engine.clock.source
        self._processes = engine.processes
        self._totals = engine.economy.ledger.batch_totals
        self._preload = engine.preload
        self._cpu_shares = engine.cpu_shares
        self._patience = engine.batch_weights.patience
        self._persistent = persistent
        self._cursors = CursorStore(persistent)
        self._archive = archive
        self._sponsors = sponsors
        self._publish = publish
        self.active: Final[dict[str, ActiveBatch]] = {}
        self._watches: dict[str, CodeWatch] = {}
        self.changes: Final = ChangeLog()
        self.directories: Final = TaskDirectories(persistent.tasks)
        cursors = self._cursors.load()
        for number, template in persistent.batches.load().items():
            batch = ActiveBatch(number, self._core(template, cursors[number]), self._clock)
            self.active[batch.name] = batch
            self._enforce_total(batch)

    def _core(self, template: BatchTemplate, cursor: BatchCursor) -> Batch:
        results = StoredResults(self._persistent.tasks, template.config.name, template.submitted_s)
        self._totals.meters[template.config.name] = CostMeter(total(cursor.models).cost_microusd)
        return Batch(template, cursor, results)

    def _enforce_total(self, batch: ActiveBatch) -> None:
        if (limit := batch.core.config.total_spend_max_microusd) is not None:
            self._totals.set_limit(batch.name, limit)

    def spending(self, batch: ActiveBatch) -> Spending:
        """Returns what the ledger counts against a batch's total."""
        withheld_microusd = self._totals.withheld_microusd.get(batch.name, 0)
        meter = self._totals.meters.get(batch.name)
        call_microusd = 0 if meter is None else meter.first_call_microusd
        return Spending(self._totals.spent_microusd(batch.name), withheld_microusd, call_microusd)

    def insert(
        self, template: BatchTemplate, cursor: BatchCursor, admitted: PreparedWorkload | None = None
    ) -> None:
        """Adds a batch that was submitted or adopted."""
        core = self._core(template, cursor)
        batch = ActiveBatch(self._processes.new_pid(), core, self._clock, admitted)
        self.active[batch.name] = batch
        self._persistent.batches[batch.number] = template
        self._cursors.activate(batch.number, core.config, cursor.active)
        self.save(batch)
        self._publish("submitted", batch.status())

    def replace_cursor(self, batch: ActiveBatch, cursor: BatchCursor) -> None:
        """Gives a batch another node's progress. It keeps its number, which clients follow."""
        self._cursors.deactivate(batch.number, batch.core.config, batch.core.cursor.active)
        self._cursors.activate(batch.number, batch.core.config, cursor.active)
        batch.core = self._core(batch.core.template, cursor)
        self.changes.resend(batch)

    def save_total(self, batch: ActiveBatch) -> None:
        """Stages the template of a batch whose total was raised, and applies that total."""
        self._persistent.batches[batch.number] = batch.core.template
        self._enforce_total(batch)
        self.changes.resend(batch)

    def watch(self, batch: ActiveBatch) -> CodeWatch:
        """Returns the watch on the code of a batch whose jobs run on this node alone."""

        def save_template() -> None:
            self._persistent.batches[batch.number] = batch.core.template

        if batch.name not in self._watches:
            rows = partial(self._persistent.tasks.scan_rows, batch.name)
            self._watches[batch.name] = CodeWatch(batch.core, rows, self._clock, save_template)
        return self._watches[batch.name]

    def start_attempt(self, batch: ActiveBatch) -> int | None:
        """Takes a batch's next task from its queue and saves that.

        Returns the task's index, or None if it gets no job because its variant is stopped.
        """
        index = batch.core.start_attempt(self.spending(batch))
        if batch.core.skip_if_stopped(index):
            self.save(batch)
            return None
        batch.newest_index = index
        self._cursors.activate(batch.number, batch.core.config, [index])
        self.save(batch)
        return index

    def save_exit(self, batch: ActiveBatch, index: int) -> None:
        """Saves a batch after the attempt of a task has ended."""
        self.directories.leave(batch.name, index)
        self._cursors.deactivate(batch.number, batch.core.config, [index])
        self.save(batch)

    def save(self, batch: ActiveBatch) -> None:
        """Stages a batch's cursor, or finishes the batch if no jobs remain."""
        core = batch.core
        if core.has_work:
            self._cursors.save(batch.number, core.config, core.cursor)
            self.changes.mark(batch)
            return
        if not core.template.is_portable:
            self.watch(batch).before_close()
        core.close()
        self._archive.save_record(core)
        self.finish(batch, batch.status())

    def finish(self, batch: ActiveBatch, status: api.Process) -> None:
        """Moves a batch to the archive."""
        self.remove(batch)
        if not batch.home:
            self._sponsors.release(batch.core.config.rewards)
        self._archive.retain(status)
        self._archive.limit_provisional_jobs(batch.name)
        self._archive.trim_replica(batch.name)

    def remove(self, batch: ActiveBatch) -> None:
        """Deletes a batch, except for its task list and results."""
        del self.active[batch.name]
        self._watches.pop(batch.name, None)
        del self._persistent.batches[batch.number]
        self._cursors.delete(batch.number, batch.core.config, batch.core.cursor)
        self._totals.close(batch.name)
        del self._totals.meters[batch.name]
        self.changes.remove(batch)
        if self._preload is not None:
            self._preload.end_batch(batch.name)
        if self._cpu_shares is not None:
            self._cpu_shares.end_batch(batch.name)
        self._patience.forget(batch.name)
