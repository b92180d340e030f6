"""Billing for jobs that run on a node other than their home node, which holds the paying account.

Credits represent one node's energy and never leave that node. The executing node funds a job like
any local process. The home node reserves the same amount in a grant beforehand, and deducts the
actual cost exactly once when the attempt ends.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.api.daily_usage import Used
from maxwell.cluster.core.assignment import TOO_HOT
from maxwell.cluster.core.discounts import discount_credits
from maxwell.daemon.rpc import batch_messages, messages
from maxwell.daemon.rpc.batch_messages import Bill, Reserve, Settle, Shares
from maxwell.errors import InsufficientEnergy, MaxwellError, NodeError, choices_hint

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from maxwell.cluster.core.actions import Amendment
    from maxwell.cluster.core.state_schema import JobRow, RemoteAttempt
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.daemon.http.engine_client import EngineClient

POLL_INTERVAL_S: Final = 1.0


class RemoteBilling:
    """Reserves credits for jobs that run on peers, and exchanges bills with those peers."""

    def __init__(self, member: MemberContext, engine: EngineClient) -> None:
        self._member = member
        self._engine = engine
        self._next_grants: dict[str, str] = {}
        """The credit reservation ID for each job's next attempt, by job ID.

        This copy is used if JetStream loses the one in the job's row.
        """
        self._held: dict[str, Callable[[], Awaitable[bool]]] = {}
        """The conditions passed to `release_when`, by reservation ID."""

    async def check_account(self, account: str) -> None:
        """Checks that an account exists on this node.

        Raises:
            NodeError: MX2002 if it does not.
        """
        if account == messages.DEFAULT_ACCOUNT:
            return
        listing = (
            await self._engine.request(messages.ListAccounts(), messages.AccountList)
        ).accounts
        names = [item.name for item in listing]
        if account not in names:
            raise NodeError(
                f"account {account!r} not found", code="MX2002", hint=choices_hint(account, names)
            )

    async def balance(self, account: str) -> int:
        """Returns the credits of an account on this node, or 0 if it does not exist."""
        listing = await self._engine.request(messages.ListAccounts(), messages.AccountList)
        return sum(item.balance_credits for item in listing.accounts if item.name == account)

    async def has_daily_limit(self, account: str) -> bool:
        """Returns whether an account on this node has a daily limit."""
        listing = await self._engine.request(messages.ListAccounts(), messages.AccountList)
        return any(
            item.name == account and item.daily_spend_max_microusd is not None
            for item in listing.accounts
        )

    async def reserve(self, account: str, credits: int) -> str:
        """Reserves energy for one run of a job on another node, and returns the grant ID.

        Raises:
            InsufficientEnergy: MX1301 if the account balance is too low.
        """
        (share,) = (await self._engine.request(Reserve(account, credits), Shares)).credits
        return share

    async def extend(self, request: batch_messages.ExtendGrant) -> int:
        """Extends a reservation, and returns its total credits, or 0 if it has ended."""
        return sum((await self._engine.request(request, Shares)).credits.values())

    async def release(self, grant: str) -> None:
        """Refunds an unused reservation."""
        await self.pay(Bill(grant, 0))

    def release_when(self, grant: str, is_unused: Callable[[], Awaitable[bool]]) -> None:
        """Refunds a reservation once no peer can spend it, unless a bill has settled it by then.

        An unconfirmed write may still show the reservation to peers, and a bill for a refunded
        reservation charges nothing.
        """
        self._held[grant] = is_unused

    async def pay(self, bill: Bill) -> None:
        """Pays a peer's bill. Idempotent."""
        await self._engine.request(
            Settle([bill]), Shares
        )

    async def bill(self, row: JobRow, pid: int) -> None:
        """Bills a job's home node for a finished attempt. `poll` retries failures."""
        for attempt in row.lives:
            if attempt.fence == row.fence:
                await self._send(row, attempt, pid)

    async def _send(self, row: JobRow, attempt: RemoteAttempt, pid: int) -> None:
        used = (await self._engine.request(messages.GetUsage(pid), messages.UsageResult)).used
        used = replace(used, earned_credits=0, results=0)  # The home node counted them on payment.
        credits = used.paid_credits
        credits -= discount_credits(used.energy_uj, credits, attempt.discount_ppm)
        relay, parts = self._member.relay, [(attempt.grant, row.funds)]
        parts += [(top_up.grant, top_up.credits) for top_up in attempt.gifts]
        # The first part includes automatic top-ups and model calls.
        parts[0] = (
            attempt.grant,
            max(row.funds, credits - sum(top_up.credits for top_up in attempt.gifts)),
        )
        try:
            for grant, reserved in parts:  # Retries split identically, so each part is paid once.
                part = min(credits, reserved)
                credits -= part
                body = msgspec.json.encode(
                    Bill(grant, part, used if grant == attempt.grant else None)
                )
                await relay.request(row.home, "POST", "/v1/cluster/bills", body, timeout_s=5)
        except MaxwellError:
            return
        self._member.reconciler.amend(row.name, row.id, _remove_attempt(attempt))

    async def run(self) -> None:
        """Periodically retries unpaid bills and maintains reservations."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            with suppress(MaxwellError):  # The disk is full or the node is stopping.
                await self.poll()

    async def poll(self) -> None:
        """Runs one pass of the billing loop."""
        await self._bill_overdue()
        for row in list(self._member.jobs.values()):
            if row.home == self._member.name:
                with suppress(InsufficientEnergy):  # The next pass retries this job.
                    await self._maintain_reservation(row)
        await self._release_abandoned()

    async def _release_abandoned(self) -> None:
        """Refunds reservations that no job's row refers to."""
        # A new job replaces the row of a finished job with the same name.
        for job in self._next_grants.keys() - {r.id for r in self._member.reconciler.jobs.values()}:
            await self.release(self._next_grants[job])
            del self._next_grants[job]
        for grant, is_unused in list(self._held.items()):
            if await is_unused():
                await self.release(grant)
                del self._held[grant]

    async def _bill_overdue(self) -> None:
        """Sends the outstanding bills for job attempts that ended on this node.

        A bill is outstanding if the exit was not observed or the paying node was unreachable.
        """
        attempts = self._member.reconciler.attempts
        overdue = [
            (row, attempt)
            for row in self._member.jobs.values()
            for attempt in row.lives
            if attempt.node == self._member.name
            and (row.state in ("waiting", "ended") or row.fence != attempt.fence)
            and (row.name not in attempts or attempts[row.name].fence != attempt.fence)
        ]
        if not overdue:
            return
        listing = await self._engine.request(messages.ListProcesses(all=True), messages.ProcessList)
        processes = {process.pid: process for process in listing.processes}
        for row, attempt in overdue:
            process = processes.get(attempt.pid)
            if process is None or process.outcome is not None:
                await self._send(row, attempt, attempt.pid)

    async def _maintain_reservation(self, row: JobRow) -> None:
        """Reserves credits for a job's next attempt, or refunds them once the job has ended."""
        reconciler = self._member.reconciler
        next_grant = self._next_grants.get(row.id, "")
        used = {attempt.grant for attempt in row.lives}
        if row.state == "ended":
            for grant in {next_grant, *row.grants} - {"", *used}:
                await self.release(grant)
            self._next_grants.pop(row.id, None)
            if row.grants:
                reconciler.amend(row.name, row.id, lambda row: replace(row, grants=()))
        elif row.grants:
            if next_grant not in {"", *row.grants, *used}:
                # An attempt that failed to start may have returned its reservation first.
                await self.release(next_grant)
            self._next_grants[row.id] = row.grants[0]
        elif self._needs_reservation(row):
            if not next_grant or next_grant in used or not await self._is_open(next_grant):
                next_grant = self._next_grants[row.id] = await self.reserve(row.account, row.funds)
            reconciler.amend(row.name, row.id, _add_grant(next_grant, row.fence))

    async def _is_open(self, grant: str) -> bool:
        """Returns whether a reservation is unsettled. Rows can be older than the latest bill."""
        request = batch_messages.ExtendGrant(grant, 0, 0)
        return bool((await self._engine.request(request, Shares)).credits)

    def _needs_reservation(self, row: JobRow) -> bool:
        """Returns whether a job may soon need credits on another node."""
        if row.state == "waiting" or row.restart != "never":
            return True
        if row.vm is None or not row.vm.is_implicit:
            return row.is_movable
        # Reserving earlier would halve the number of VMs that an account can start.
        node = self._member.reconciler.nodes.get(row.node)
        return node is not None and (node.state == "draining" or node.heat in TOO_HOT)


def _remove_attempt(attempt: RemoteAttempt) -> Amendment:
    def change(row: JobRow) -> JobRow:
        return replace(row, lives=tuple(one for one in row.lives if one.fence != attempt.fence))

    return change


def _add_grant(grant: str, fence: int) -> Amendment:
    def change(row: JobRow) -> JobRow:
        # An attempt after `fence` may have spent the reservation.
        return row if row.grants or row.fence != fence else replace(row, grants=(grant,))

    return change
