"""The model calls that a crash has interrupted, and what their reservations were charged to.

Recovery stores them in the transaction that charges them. `services.late_usage` deletes each in
the transaction that corrects it, so no call is corrected twice.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

import msgspec

from maxwell.market.grants.token import grant_of
from maxwell.node.storage.usage import usage_account
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.model_bill import UNCOUNTED, CallStep

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.market.daily_limits import DailySpend
    from maxwell.node.storage.recovery import LostProcess, RecoveryResult
    from maxwell.node.storage.state import GrantRow
    from maxwell.records.model_bill import CallRecord

type CallId = tuple[int, int]
"""When a worker received a call, and the number of its reservation."""


def call_id(number: int, call: CallRecord) -> CallId:
    return call.started_unix_ns, number


class InterruptedCall(msgspec.Struct, frozen=True):
    """A call that was charged its reservation."""

    step: CallStep
    paid_credits: int
    """The part of the reserved energy that was paid for."""

    @property
    def id(self) -> CallId:
        return call_id(self.step.number, self.step.call)

    @property
    def charged(self) -> Amount:
        """The credits and dollars that are unconfirmed."""
        return Amount(self.paid_credits, self.step.amount.cost_microusd)

    def refund_credits(self, settled: CallRecord) -> int:
        """Returns the credits paid for unused energy. Use beyond the reservation is not charged."""
        used_uj = max(0, settled.used.energy_uj - settled.prepaid_uj)
        return max(0, self.paid_credits - used_uj)

    def resolved(self, settled: CallRecord) -> Amount:
        """Returns by how much a settlement lowers `charged`. It may lack the usage too."""
        if settled.counted:  # The usage is known, so nothing stays unconfirmed.
            return self.charged
        return Amount(
            self.refund_credits(settled), self.charged.cost_microusd - settled.used.cost_microusd
        )


class LostJob(msgspec.Struct, frozen=True, kw_only=True):
    """The identity of a lost process's job, which a later job of the same name lacks."""

    name: str
    number: int
    account: str
    first_number: int
    """The number of the job's first attempt."""
    submitted_at: str
    restarts: int
    is_continued: bool
    """Whether its attempt goes on in another process: a judge, a VM or a sandbox."""
    is_sandbox: bool
    is_key: bool

    def shares_attempt(self, restarts: int) -> bool:
        """Returns whether a later process with this many restarts continues the same attempt."""
        return self.is_continued and (self.is_sandbox or restarts == self.restarts)


class InterruptedCalls(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The unconfirmed calls of one lost process, keyed by its number."""

    process: LostJob
    job: LostJob
    """The process whose bill includes the calls: the same one, or the owner of a sandbox."""
    calls: tuple[InterruptedCall, ...]
    payer: str
    """The process's account, or the one that has funded its grant."""
    usage_account: str
    usage_day: str
    """The row of the daily usage that includes the calls."""
    limited_account: str = ""
    """The account or grant whose dollar limits count the calls; empty if another node has it."""
    daily_account: str = ""
    daily_day: int = 0
    """The account and the day whose daily limit counts them."""
    batch: str = ""


def interrupted_calls(
    recovered: RecoveryResult,
    grants: Mapping[str, GrantRow],
    daily: Mapping[str, DailySpend],
    usage_day: str,
) -> dict[int, InterruptedCalls]:
    """Returns the rows for the lost processes that had calls in flight."""

    def payer_of(account: str) -> str:
        grant = grants.get(grant_of(account))
        return account if grant is None else grant.payer

    lost = recovered.lost
    by_number = {process.number: process for process in lost}
    ids = Counter(call_id(step.number, step.call) for one in lost for step in one.reservations)
    rows: dict[int, InterruptedCalls] = {}
    for process in lost:
        # A settlement could not tell two calls with the same ID apart.
        calls = tuple(call for call in _calls_of(process) if ids[call.id] == 1)
        if not calls:
            continue
        job = by_number.get(process.owner_number, process)
        limited_account = "" if job.config.home_account else job.config.account
        daily_account = payer_of(limited_account)
        rows[process.number] = InterruptedCalls(
            process=_lost_job(process, recovered),
            job=_lost_job(job, recovered),
            calls=calls,
            payer=payer_of(process.config.account),
            usage_account=usage_account(process.config),
            usage_day=usage_day,
            limited_account=limited_account,
            daily_account=daily_account,
            daily_day=daily[daily_account].day if daily_account in daily else 0,
            batch=job.config.batch_name,
        )
    return rows


def _lost_job(process: LostProcess, recovered: RecoveryResult) -> LostJob:
    status, successor = process.exited.process, recovered.waiting.get(process.number)
    return LostJob(
        name=status.name,
        number=process.number,
        account=status.account,
        first_number=status.attempts.first_pid or process.number,
        submitted_at=status.submitted_at,
        restarts=status.restarts,
        is_continued=successor is not None and successor.continuation is not None,
        is_sandbox=process.config.sandbox is not None,
        is_key=process.config.is_key,
    )


def _calls_of(process: LostProcess) -> list[InterruptedCall]:
    """Divides a process's credits among its calls, in order."""
    credits_left = process.reserved_credits
    calls: list[InterruptedCall] = []
    for step in process.reservations:
        paid_credits = min(credits_left, step.amount.energy_uj)
        credits_left -= paid_credits
        if step.call.operation != UNCOUNTED:
            calls.append(InterruptedCall(step, paid_credits))
    return calls
