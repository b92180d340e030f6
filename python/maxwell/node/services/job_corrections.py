"""Corrects every record of a job that includes the bill of one of its lost processes.

A process hands its usage on to the next one of its job (see `Job`), so that bill may have several
copies: in the history of exits, and in the job's active process. Each copy is corrected as part of
its own attempt if it continues the lost one, as a judge does, and otherwise as earlier usage. A
process is *lost* if it was running when the node crashed. Its calls in flight were billed at their
worst case, and `late_usage` has since learnt their real cost.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from maxwell.engine.job_status import process_status
from maxwell.records.job_usage import JobUsage

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.job_status import ExitedProcess
    from maxwell.node.storage.exit_history import ExitHistory
    from maxwell.node.storage.interrupted_calls import LostJob
    from maxwell.node.storage.state import PersistentState
    from maxwell.records.api.models import Process
    from maxwell.records.bill_corrections import BillCorrection
    from maxwell.records.run_metrics import ProcessRecord


class Successors(NamedTuple):
    """The processes whose records include a lost process's bill, oldest first."""

    lost: LostJob
    exited: list[ExitedProcess]
    """The first is the lost process, unless a later one has continued its attempt."""
    active: ProcessEntry | None

    @property
    def numbers(self) -> list[int]:
        numbers = {self.lost.number, *(exited.process.pid for exited in self.exited)}
        if self.active is not None:
            numbers.add(self.active.number)
        return sorted(numbers)


class JobCorrections:
    """Finds and corrects the records of a job."""

    def __init__(
        self, engine: AuctionEngine, persistent: PersistentState, exited: ExitHistory
    ) -> None:
        self._engine = engine
        self._persistent = persistent
        self._exited = exited

    def successors(self, lost: LostJob) -> Successors:
        """Returns a job's records, and none of a namesake's. Raises like `ExitHistory`."""
        first_numbers = {lost.first_number}

        # A name can be reused, so a process must continue the lost one, or share a first attempt
        # with it or an earlier match. Any process of a model key counts, as it inherits the bill.
        def is_successor(status: Process) -> bool:
            if status.pid < lost.number or status.account != lost.account:
                return False
            first_number = status.attempts.first_pid or status.pid
            # Only the time of submission links a process that has continued an attempt.
            is_continued = lost.is_continued and status.submitted_at == lost.submitted_at
            if first_number in first_numbers or is_continued or lost.is_key:
                first_numbers.add(first_number)
                return True
            return False

        exited = [one for one in self._exits_named(lost) if is_successor(one.process)]
        active = self._engine.processes.by_name.get(lost.name)
        if active is not None and not is_successor(process_status(active)):
            active = None
        return Successors(lost, exited, active)

    def _exits_named(self, lost: LostJob) -> list[ExitedProcess]:
        numbers = {lost.number}
        numbers.update(n for n, one in self._exited.recent.items() if one.process.name == lost.name)
        if (latest := self._exited.find(lost.name)) is not None:
            numbers.update((latest.process.pid, *latest.process.attempts.pids))
        return list(filter(None, map(self._exited.get, sorted(numbers))))

    def correct(
        self, successors: Successors, correction: BillCorrection, *, is_owner: bool
    ) -> None:
        """Stages the corrected records. With `is_owner`, the calls were those of a sandbox."""
        lost = successors.lost
        # `own_record` corrects a record's own calls, and `owner_record` those of its sandboxes.
        # `later_record` corrects only `prior`, the usage that a later process has inherited.
        in_attempt = correction.owner_record if is_owner else correction.own_record
        for exited in successors.exited:
            self._exited.update(_corrected_exit(exited, lost, correction, in_attempt))
        if (entry := successors.active) is None:
            return
        job = replace(entry.job, prior=correction.usage(entry.job.prior))
        if job.usage_before_judge is not None:
            job = replace(job, usage_before_judge=correction.usage(job.usage_before_judge))
        if job.continuation is not None:
            correct = in_attempt if lost.shares_attempt(job.restarts) else correction.later_record
            continuation = replace(job.continuation, usage=correct(job.continuation.usage))
            job = replace(job, continuation=continuation)
        entry.job = job
        if entry.calls is not None:
            entry.calls.on_prior_corrected()
        self._persistent.save_process(entry, now_ns=self._engine.clock.elapsed_ns)


def _corrected_exit(
    exited: ExitedProcess,
    lost: LostJob,
    correction: BillCorrection,
    in_attempt: Callable[[ProcessRecord], ProcessRecord],
) -> ExitedProcess:
    status = exited.process
    usage = correction.usage(JobUsage(status.used_uj, status.models))
    status = replace(status, used_uj=usage.used_uj, models=usage.models)
    shares_attempt = lost.shares_attempt(status.restarts)
    if status.pid == lost.number or shares_attempt:  # A status has the credits of one attempt.
        status = replace(status, paid_credits=status.paid_credits - correction.refund_credits)
    if status.pid == lost.number:
        return replace(exited, process=status, record=in_attempt(exited.record))
    earlier = exited.earlier
    if earlier is not None:
        earlier = in_attempt(earlier) if shares_attempt else correction.later_record(earlier)
    record = correction.later_record(exited.record)
    return replace(exited, process=status, record=record, earlier=earlier)
