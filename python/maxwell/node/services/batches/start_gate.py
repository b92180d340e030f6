"""The conditions for a batch's next job, whether this node or the cluster will run it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.batch.core.total import describe_wait
from maxwell.config.batches import member_name
from maxwell.node.services.batches.active_batch import Wait
from maxwell.node.services.batches.daily_dollars import DailyDollars
from maxwell.records.exit_causes import Cancellation
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.node.services.batches.active_batch import ActiveBatch
    from maxwell.node.services.batches.registry import BatchRegistry
    from maxwell.node.storage.state import PersistentState

QUIESCE_TIMEOUT_S: Final = 2.0
"""How long shutdown waits for active jobs, so that a restart does not interrupt short ones."""
_FREE_JUDGE_NS: Final = 10 * NS_PER_S
"""A judge that has called no model for this long is unlikely to, and may never end."""


def _judge_age_ns(job: ProcessEntry, now_ns: int) -> int:
    """Returns 0 unless the job's judge is running."""
    is_judging = job.job.judged_exit is not None and job.is_alive
    return now_ns - (job.launch.launched_ns or now_ns) if is_judging else 0


def _is_free_judge(job: ProcessEntry, now_ns: int) -> bool:
    clock = job.launch.clock
    has_not_called = clock is not None and not clock.has_called
    return has_not_called and _judge_age_ns(job, now_ns) > _FREE_JUDGE_NS


class BatchGate:
    """Applies the node's shutdown, and a batch's start delay, grant, total and daily dollars.

    Attributes:
        daily_dollars: divides those among an account's judged batches. It must be polled.
    """

    def __init__(
        self, engine: AuctionEngine, persistent: PersistentState, registry: BatchRegistry
    ) -> None:
        self._engine = engine
        self._persistent = persistent
        self._registry = registry
        self.daily_dollars: Final = DailyDollars(engine, registry)
        self._quiesce_deadline_s: float | None = None
        self._judges_due_ns = 0

    @property
    def is_quiescing(self) -> bool:
        """Whether `quiesce` has been called."""
        return self._quiesce_deadline_s is not None

    def quiesce(self) -> bool:
        """Stops starting jobs, and returns whether shutdown may proceed."""
        now_s = self._engine.clock.source.monotonic_s()
        if self._quiesce_deadline_s is None:
            self._quiesce_deadline_s = now_s + QUIESCE_TIMEOUT_S
        return not self._engine.processes.batch_sizes or now_s >= self._quiesce_deadline_s

    def advance(self, batch: ActiveBatch) -> None:
        """Applies what time alone can change: a batch's delays, and the validity of its grant."""
        if batch.core.advance(self._engine.clock.source.monotonic_s()):
            self._registry.save(batch)
        self._cancel_if_grant_ended(batch)
        self._watch_judges()

    def _watch_judges(self) -> None:
        """Once a second, counts slow judges, and keeps endless ones from holding up a total."""
        if (now_ns := self._engine.clock.elapsed_ns) < self._judges_due_ns:
            return
        self._judges_due_ns = now_ns + NS_PER_S
        batches = self._registry.active.values()
        lacks_dollars = any(batch.wait and batch.wait.kind == "total" for batch in batches)
        for batch in batches:
            batch.judging = 0
            for index in batch.core.cursor.active if batch.core.config.judge else ():
                job = self._engine.processes.by_name.get(member_name(batch.name, index))
                if job is not None and _judge_age_ns(job, now_ns) > NS_PER_S:
                    batch.judging += 1
                    if lacks_dollars and _is_free_judge(job, now_ns):
                        batch.core.expect_no_cost(index)

    def _has_next(self, batch: ActiveBatch) -> bool:
        return batch.core.has_next and not self.is_quiescing

    def is_due(self, batch: ActiveBatch) -> bool:
        """Returns whether a batch's next job may start, if it can be paid for."""
        return self._has_next(batch) and not batch.is_delayed

    def total_has_room(self, batch: ActiveBatch) -> bool:
        """Returns whether a batch that `is_due` has the dollars for its next job.

        Both its total and its part of a daily limit must cover the job.
        """
        if self.daily_dollars.wait_reason(batch):
            return False
        return batch.core.total_has_room(self._registry.spending(batch))

    def wait_or_stop_at_total(self, batch: ActiveBatch) -> None:
        """Has a batch that lacks dollars wait, or ends it if its total is spent for good."""
        core = batch.core
        spending = self._registry.spending(batch)
        if core.total_has_room(spending):
            batch.wait = Wait("total", self.daily_dollars.wait_reason(batch))
        elif core.cursor.active or core.has_delayed:
            batch.wait = Wait("total", describe_wait(core.config, core.cursor, spending))
        else:
            core.stop_at_total(spending)
            self._registry.save(batch)

    def _cancel_if_grant_ended(self, batch: ActiveBatch) -> None:
        """Cancels the queued jobs of a batch whose grant has expired or was revoked."""
        account = batch.core.config.account
        grants = self._engine.economy.ledger.grants
        if account not in grants or not self._has_next(batch):
            return
        if why := grants.invalid_reason(account, self._persistent.clock.now_s()):
            # GrantManager kills the active jobs. A second kill would end their grace period.
            batch.core.cursor.cancel(Cancellation("killed", f"its grant {why}", "grant_ended"))
            self._registry.save(batch)
