"""Sends the bills of attempts that ran on this node to the node that holds the paying account.

A bill that cannot be delivered is stored in the job's row, where the holder finds it later, even if
this node is gone by then. Storing every bill there would cost one more write per attempt.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.cluster.core.discounts import discount_credits
from maxwell.errors import MaxwellError, NodeError
from maxwell.node.rpc import messages
from maxwell.node.rpc.batch_messages import Bill, Settle
from maxwell.records.api.daily_usage import Used
from maxwell.util.coalescer import Coalescer

if TYPE_CHECKING:
    from maxwell.cluster.core.actions import Amendment
    from maxwell.cluster.core.state_schema import JobRow, RemoteAttempt
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.node.http.engine_client import EngineClient

SETTLE_PATH: Final = "/v1/cluster/settlements"
TIMEOUT_S: Final = 5.0


class BillSender:
    """Bills the attempts that this node ran for other nodes' accounts."""

    def __init__(self, member: MemberContext, engine: EngineClient) -> None:
        self._member = member
        self._engine = engine
        self._outbox = Coalescer(self._post)

    async def send(self, row: JobRow, attempt: RemoteAttempt, pid: int) -> None:
        """Bills a finished attempt, and queues the outcome for the row's next write."""
        if not attempt.used:
            usage = await self._engine.request(
                messages.GetUsage(pid, row.name), messages.UsageResult
            )
            if not usage.is_final:
                return  # A bill is paid only once. `send_overdue` asks again.
            attempt = replace(
                attempt,
                used=usage.used.counters,
                call_credits=usage.call_credits,
                call_counts=usage.call_counts if usage.used.model_calls else (),
                is_accepted=usage.is_accepted,
            )
        try:
            await self._outbox.add(row.home, bills_of(row, attempt))
        except MaxwellError:
            change = _with_usage(attempt)
        else:
            change = without_attempt(attempt)
        self._member.reconciler.amend(row.name, row.id, change)

    async def send_overdue(self, names: list[str]) -> None:
        """Bills those attempts of the named jobs whose exit was not observed."""
        reconciler = self._member.reconciler
        attempts = reconciler.attempts
        overdue = [
            (row, attempt)
            for row in filter(None, map(reconciler.unsettled.get, names))
            for attempt in row.lives
            if attempt.node == self._member.name
            and (row.state in ("waiting", "ended") or row.fence != attempt.fence)
            and (row.name not in attempts or attempts[row.name].fence != attempt.fence)
            and not attempt.used
        ]
        if not overdue or reconciler.leases.has_name_conflict:
            return
        request = messages.ListProcesses(batches=False)
        listing = await self._engine.request(request, messages.ProcessList)
        active = {(process.name, process.pid) for process in listing.processes}
        exited = [(row, one) for row, one in overdue if (row.name, one.pid) not in active]
        await asyncio.gather(*(self.send(row, one, one.pid) for row, one in exited))

    async def _post(self, home: str, bills: list[Bill]) -> None:
        holder = self._member.reconciler.holder_of(home)
        if not self._member.reconciler.membership.ring.is_up(holder):
            raise NodeError(f"node {holder} is down", code="MX2031")
        body = msgspec.json.encode(Settle(bills, home))
        await self._member.relay.request(holder, "POST", SETTLE_PATH, body, timeout_s=TIMEOUT_S)


def bills_of(row: JobRow, attempt: RemoteAttempt) -> list[Bill]:
    """Splits an attempt's cost over its shares. Retries split identically, so each is paid once."""
    used = Used()
    used.add(attempt.used or used.counters)
    # The home node counted the results of rewards when it paid them, but not a judge's verdict.
    used = replace(used, earned_credits=0, results=int(attempt.is_accepted))
    left = used.paid_credits
    left -= discount_credits(used.energy_uj, left, attempt.discount_ppm)
    # The first part includes automatic top-ups.
    first = max(row.funds, left - sum(top_up.credits for top_up in attempt.gifts))
    bills = [Bill(attempt.grant, min(left, first), used, attempt.call_credits, attempt.call_counts)]
    for top_up in attempt.gifts:
        left -= bills[-1].credits
        bills.append(Bill(top_up.grant, min(left, top_up.credits)))
    return bills


def without_attempt(attempt: RemoteAttempt) -> Amendment:
    """Returns the change that removes a paid attempt from its job's row."""

    def change(row: JobRow) -> JobRow:
        return replace(row, lives=tuple(one for one in row.lives if one.fence != attempt.fence))

    return change


def _with_usage(attempt: RemoteAttempt) -> Amendment:
    """Returns the change that stores a bill. It may have been paid, so it must split as before."""

    def change(row: JobRow) -> JobRow:
        lives = (
            replace(
                one,
                used=attempt.used,
                call_credits=attempt.call_credits,
                call_counts=attempt.call_counts,
                is_accepted=attempt.is_accepted,
                gifts=attempt.gifts,
            )
            if one.fence == attempt.fence and not one.used
            else one
            for one in row.lives
        )
        return replace(row, lives=tuple(lives))

    return change
