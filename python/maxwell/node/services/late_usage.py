"""Corrects the bill for the model calls that a crash has interrupted, once their usage is known.

The previous boot's gateway workers read their last replies, and leave the usage in files. That can
happen before or during this boot. A call keeps its reservation until then, and for good if its
worker has died too.

A call is `_unheard` until a file has its usage, and `_heard` until `_correct` has applied that. In
a row, `process` made the calls and `job` has the bill. They differ only for a job's sandbox.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.errors import NodeError
from maxwell.gateway.shared.usage_files import UsageReader, usage_files
from maxwell.node.storage.interrupted_calls import call_id
from maxwell.records.api.daily_usage import Used
from maxwell.records.bill_corrections import BillCorrection, CallChange
from maxwell.records.call_event import CallEvent
from maxwell.records.energy_cost_pair import NOTHING, Amount
from maxwell.records.model_bill import CallStep

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.node.services.batches.charges import TaskCharges
    from maxwell.node.services.job_corrections import JobCorrections
    from maxwell.node.services.log_router import DaemonJournal
    from maxwell.node.storage.interrupted_calls import CallId, InterruptedCall, InterruptedCalls
    from maxwell.node.storage.state import PersistentState
    from maxwell.node.storage.usage import UsageTracker
    from maxwell.records.model_bill import CallRecord

_READ_INTERVAL_S: Final = 0.25


class LateUsage:
    """Applies the files of earlier boots' workers. It does nothing once they have been applied.

    Args:
        directory: the directory of the files. No worker of an earlier boot can still add one.
        jobs: corrects the records of jobs.
        tasks: corrects batches.
        is_resuming: returns whether a job of the previous boot has yet to reach the engine.
    """

    def __init__(
        self,
        engine: AuctionEngine,
        persistent: PersistentState,
        journal: DaemonJournal,
        directory: Path,
        *,
        usage: UsageTracker,
        jobs: JobCorrections,
        tasks: TaskCharges,
        is_resuming: Callable[[str], bool],
    ) -> None:
        self._engine = engine
        self._ledger = engine.economy.ledger
        self._journal = journal
        self._usage = usage
        self._jobs = jobs
        self._tasks = tasks
        self._is_resuming = is_resuming
        self._table = persistent.interrupted_calls
        self._rows: dict[int, InterruptedCalls] = self._table.load()
        self._unheard = {call.id: n for n, row in self._rows.items() for call in row.calls}
        """The process of each call that no file has mentioned yet."""
        self._heard: dict[int, dict[CallId, CallRecord]] = {}
        """The usage that has been read but not applied, by process."""
        self._readers = [UsageReader(path) for path in usage_files(directory)]
        self._read_at_s = 0.0
        for row in self._rows.values() if self._readers else ():
            self._repeat_reservations(row)

    def _repeat_reservations(self, row: InterruptedCalls) -> None:
        """Logs reservations again, so that their late settlements find them in continued logs."""
        events = [self._event(row, call.step) for call in row.calls]
        for event in events:
            self._journal.audit_late_step(event)
        if row.process.is_continued or row.job.is_continued or row.process.is_key:
            holders = {lost.number: [lost.number] for lost in (row.process, row.job)}
            self._journal.log_late_steps(events, holders)

    def is_awaited(self, job: str) -> bool:
        """Returns whether a job's bill may still be corrected."""
        return any(row.job.name == job for row in self._rows.values())

    def awaited_calls(self, name: str) -> int:
        """Returns how many calls of a job, sandbox or batch may still be corrected."""
        return sum(
            len(row.calls)
            for row in self._rows.values()
            if name in (row.process.name, row.job.name, row.batch)
        )

    def poll(self) -> None:
        """Stages the corrections that have become possible. Reap the exited processes first."""
        if not (self._rows or self._readers):
            return
        now_s = self._engine.clock.source.monotonic_s()
        is_due = now_s >= self._read_at_s
        if is_due:
            self._read_at_s = now_s + _READ_INTERVAL_S
            self._read_files()
        for number in list(self._heard):
            row = self._rows[number]
            if not (self._is_resuming(row.process.name) or self._is_resuming(row.job.name)):
                with suppress(NodeError):  # The history of exits may become readable again.
                    self._correct(number, row)
        if is_due and not self._heard and all(reader.is_finished for reader in self._readers):
            self._finish()

    def _read_files(self) -> None:
        for reader in self._readers:
            if reader.is_finished:
                continue
            for settlement in reader.read():
                id_ = call_id(settlement.id, settlement.call)
                if (number := self._unheard.pop(id_, None)) is not None:
                    self._heard.setdefault(number, {})[id_] = settlement.call
            if reader.is_finished and reader.is_damaged:
                self._engine.warn(
                    f"ignored the damaged parts of {reader.path}; the model calls whose usage they "
                    "had stay unconfirmed"
                )

    def _finish(self) -> None:
        """Gives up the remaining calls. Deletes the files once all changes have been committed."""
        for number in self._rows:
            del self._table[number]
        self._rows.clear()
        self._unheard.clear()
        if self._table.load():  # The deletions are not committed yet, so a later poll returns here.
            return
        for reader in self._readers:
            with suppress(OSError):
                reader.path.unlink()
        self._readers.clear()

    def _correct(self, number: int, row: InterruptedCalls) -> None:
        """Stages all that follows from one process's new usage, so that one commit has it."""
        own, job = self._jobs.successors(row.process), self._jobs.successors(row.job)
        heard = self._heard.pop(number)
        settled = [(call, heard[call.id]) for call in row.calls if call.id in heard]
        correction = BillCorrection(
            tuple(CallChange.of(call.step, record) for call, record in settled),
            sum(call.refund_credits(record) for call, record in settled),
        )
        self._jobs.correct(own, correction, is_owner=False)
        if row.job != row.process:
            self._jobs.correct(job, correction, is_owner=True)
        resolved = sum((call.resolved(record) for call, record in settled), NOTHING)
        self._correct_payer(row, correction, resolved)
        if row.batch and row.limited_account:
            is_active = job.active is not None
            self._tasks.correct(row.batch, row.job, job.numbers, correction, is_active=is_active)
        self._log(row, settled, {row.process.number: own.numbers, row.job.number: job.numbers})
        if rest := tuple(call for call in row.calls if call.id not in heard):
            self._rows[number] = self._table[number] = replace(row, calls=rest)
        else:
            del self._rows[number], self._table[number]

    def _correct_payer(
        self, row: InterruptedCalls, correction: BillCorrection, resolved: Amount
    ) -> None:
        ledger, change = self._ledger, correction.difference
        # A grant that has ended has returned its credits to its payer.
        account = row.process.account if row.process.account in ledger.grants else row.payer
        ledger.refund_call(account, correction.refund_credits)
        ledger.grants.release_cost(row.limited_account, -change.cost_microusd)
        ledger.grants.add_unconfirmed(row.limited_account, NOTHING - resolved)
        ledger.daily_limits.correct(row.daily_account, row.daily_day, change.cost_microusd)
        used = Used(
            paid_credits=-correction.refund_credits,
            model_calls=change.calls,
            model_cost_microusd=change.cost_microusd,
            unconfirmed_microusd=-resolved.cost_microusd,
            unconfirmed_credits=-resolved.energy_uj,
        )
        self._usage.correct(row.usage_account, row.usage_day, used)

    def _log(
        self,
        row: InterruptedCalls,
        settled: list[tuple[InterruptedCall, CallRecord]],
        log_holders: dict[int, list[int]],
    ) -> None:
        events: list[CallEvent] = []
        for call, record in settled:
            step = CallStep("settled", call.step.number, call.step.purse, record, record.used)
            events.append(self._event(row, step))
            self._journal.audit_late_step(events[-1], call.refund_credits(record))
        self._journal.log_late_steps(events, log_holders)

    def _event(self, row: InterruptedCalls, step: CallStep) -> CallEvent:
        process = row.process
        event = CallEvent(
            process=process.name,
            process_number=process.number,
            unix_ns=self._engine.clock.source.wall_ns(),
            step=step,
            start_id=0,  # `CallMerger` takes that of the reservation.
            grant=process.account if process.account in self._ledger.grants else "",
            is_paid=any(call.paid_credits for call in row.calls),
        )
        if row.job == process:
            return event
        return replace(event, owner=row.job.name, owner_number=row.job.number)
