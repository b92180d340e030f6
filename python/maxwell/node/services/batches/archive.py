"""Retains a node's finished batches, for reports, retries and late corrections.

A task whose node was lost has a *provisional* result, which is corrected if that node returns. The
cost of a task whose calls a crash interrupted can also change after its batch has finished.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.batch.core.batch import Batch
from maxwell.batch.core.pick_report import pick_report
from maxwell.batch.quotas import (
    BATCHES_MAX,
    RETAINED_BYTES_MAX,
    evicted_batches,
    unreplicated_batches,
)
from maxwell.batch.status import batch_status
from maxwell.market.grants.token import grant_of
from maxwell.node.storage.old_state import scored_status
from maxwell.node.storage.task_store import StoredResults
from maxwell.records.model_bill import total

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.batch.core.results import TaskResults
    from maxwell.batch.core.template import BatchTemplate
    from maxwell.market.batch_totals import BatchTotals
    from maxwell.node.storage.state import PersistentState
    from maxwell.records.api import models as api


class BatchArchive:
    """The finished batches, within the limits of `maxwell.batch.quotas`.

    Attributes:
        statuses: their final statuses by name, oldest first.
    """

    def __init__(
        self,
        persistent: PersistentState,
        totals: BatchTotals,
        publish: Callable[[api.What, api.Process], None],
    ) -> None:
        self._table = persistent.batch_results
        self._tasks = persistent.tasks
        self._totals = totals
        self._publish = publish
        self.statuses: Final = {status.name: status for status in self._table.load().values()}
        for name, status in self.statuses.items():  # See `limit_provisional_jobs`.
            if status.batch and status.batch.total_spend_max_microusd is not None:
                totals.set_limit(name, status.batch.total_spend_max_microusd)
        for status in list(self.statuses.values()):
            self.add_scores(status)

    def add_scores(self, status: api.Process) -> None:
        """Stages the scores of a batch whose stored status has none."""
        if (scored := scored_status(status, self._tasks)) is not None:
            self.update(scored)

    def save_record(self, batch: Batch) -> None:
        """Records how a batch has ended, and drops its submission if it can never run again."""
        name = batch.config.name
        record = self._tasks.own_record(name, batch.template.submitted_s)
        if record is None:
            return
        cursor = batch.cursor
        spent_microusd = max(
            cursor.total_spent_microusd,
            total(cursor.models).cost_microusd,
            self._totals.spent_microusd(name),
        )
        may_run_again = cursor.succeeded < record.count or record.tasks or batch.config.judge
        record = replace(
            record,
            cursor=replace(cursor, total_spent_microusd=spent_microusd),
            submission=record.submission if may_run_again else "",
            template=_for_corrections(batch.template) if cursor.provisional else None,
            code=batch.template.code or record.code,
        )
        self._tasks.save(name, record)

    def retain(self, status: api.Process) -> None:
        """Adds a final status, and evicts the batches for which there is no more room."""
        status = self._with_record(status)
        self.update(status)
        for name in evicted_batches(self.statuses.values(), BATCHES_MAX, RETAINED_BYTES_MAX):
            self.forget(name)
        self._publish("ended", status)

    def _with_record(self, status: api.Process) -> api.Process:
        """Adds the facts from `save_record` that decide how a batch can be continued."""
        record = self._tasks.record(status.name)
        if not status.batch or record is None or record.cursor is None:
            return status
        progress = replace(
            status.batch,
            can_run_again=bool(record.submission),
            total_spent_microusd=record.cursor.total_spent_microusd,
        )
        return replace(status, batch=progress)

    def update(self, status: api.Process) -> None:
        """Stages a final status."""
        self.statuses[status.name] = status
        self._table[status.pid] = status

    def forget(self, name: str, *, keeps_tasks: bool = False) -> None:
        if (status := self.statuses.pop(name, None)) is None:
            return
        del self._table[status.pid]
        self._totals.close(name)
        if not keeps_tasks:
            self._tasks.forget(name)

    def has_task_list(self, name: str) -> bool:
        status = self.statuses.get(name)
        return bool(status and status.batch and status.batch.columns)

    def forget_task_lists(self, grants: Collection[str]) -> None:
        """Deletes the task lists that belong to ended grants, as they cannot be retried."""
        for name, status in self.statuses.items():
            if self.has_task_list(name) and grant_of(status.account) in grants:
                self._tasks.forget_rows(name)

    def trim_replica(self, newest: str) -> None:
        """Stops replicating older batches' lists and results, to make room for `newest`'s."""
        homes = self._tasks.replicated
        if (home := homes.get(newest)) is None:
            return
        replicated = [status for name, status in self.statuses.items() if homes.get(name) == home]
        for name in unreplicated_batches(replicated):
            record = self._tasks.record(name)
            if record is None or (record.cursor and record.cursor.provisional):
                continue
            self._tasks.save(name, replace(record, is_replicated=False))

    def correct_costs(self, name: str, correct: Callable[[TaskResults, BatchCursor], bool]) -> None:
        """Has `correct` change a finished batch's costs. It returns whether it has changed any."""
        status, record = self.statuses.get(name), self._tasks.record(name)
        if status is None or record is None or record.cursor is None:
            return
        cursor = record.cursor
        paid_before = cursor.paid_credits
        results = StoredResults(self._tasks, name, record.submitted_s)
        if not correct(results, cursor):
            return
        if cursor.pick is not None and status.batch:
            rows = ((n, cursor.current(n, result)) for n, result in results.all().items())
            cursor.pick = pick_report(status.batch, rows).pick
        self._follow_open_total(name, cursor)
        self._tasks.save(name, record)

        paid_credits = status.paid_credits + cursor.paid_credits - paid_before
        status = replace(
            status, models=cursor.models, used_uj=cursor.used_uj, paid_credits=paid_credits
        )
        if status.batch:
            steps = tuple(step.result for step in cursor.steps)
            progress = replace(status.batch, steps=steps, curve=cursor.curve, pick=cursor.pick)
            status = replace(status, batch=progress)
        self.update(self._with_record(status))

    def _follow_open_total(self, name: str, cursor: BatchCursor) -> None:
        """Takes a finished batch's spending from the ledger, for as long as that counts it.

        The ledger has a late job's calls before its task does, so adding the task's correction
        would count them twice.
        """
        if self._totals.limit_microusd(name) is not None:
            billed_microusd = total(cursor.models).cost_microusd
            cursor.total_spent_microusd = max(billed_microusd, self._totals.spent_microusd(name))

    # Provisional results.

    def limit_provisional_jobs(self, name: str) -> None:
        """Keeps a finished batch's total while a job that it counted as lost may still run."""
        batch = self.correctable(name)
        if batch is not None and (limit := batch.config.total_spend_max_microusd) is not None:
            self._totals.open(name, limit, batch.cursor.total_spent_microusd)

    def correctable(self, name: str) -> Batch | None:
        """Returns a finished batch if it has provisional results."""
        if (status := self.statuses.get(name)) is None:
            return None
        record = self._tasks.record(name)
        if record is None or record.template is None or record.cursor is None:
            return None
        config = replace(record.template.config, account=status.account)  # It may be adopted.
        template = replace(record.template, config=config)
        results = StoredResults(self._tasks, name, template.submitted_s)
        return Batch(template, record.cursor, results, has_finished=True)

    def save_correction(self, batch: Batch, wall_s: float) -> None:
        """Stages the changes to a batch from `correctable`."""
        name = batch.config.name
        self._follow_open_total(name, batch.cursor)
        self.save_record(batch)
        if not batch.cursor.provisional:
            self._totals.close(name)
        old = self.statuses[name]
        new = self._with_record(batch_status(old.pid, batch.template, batch.cursor, wall_s))
        self.update(
            replace(new, what=old.what, quoted=old.quoted, age_ms=old.age_ms, node=old.node)
        )


def _for_corrections(template: BatchTemplate) -> BatchTemplate:
    """Omits the arguments and variables, which a finished batch must not keep."""
    config = template.config
    config = replace(
        config, command=config.command[:1], args=(), env=(), guest_env=(), stdin_data=None
    )
    return replace(template, config=config, cluster_job="")
