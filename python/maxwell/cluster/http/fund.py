"""Adds credits from the paying account to a job that is running on any node.

The home node reserves the credits and records the reservation in the job's row. Only then does the
executing node credit the job. The attempt's bill covers the initial funds and the top-up.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from maxwell.cluster.core.outdated_peers import check_not_outdated
from maxwell.cluster.core.state_schema import TopUp
from maxwell.cluster.http.job_registration import cluster_timeout_error
from maxwell.errors import MaxwellError, NodeError
from maxwell.node.http.responses import encode
from maxwell.node.rpc import messages
from maxwell.records.api import models as api
from maxwell.units import format_cost, parse_cost_microusd

if TYPE_CHECKING:
    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.member import Member
    from maxwell.node.http.engine_client import EngineClient

CONFIRM_TIMEOUT_S: Final = 10.0
"""Added funds are refunded if the cluster store does not record them within this time."""
_process_decoder: Final = msgspec.json.Decoder(api.Process)


class JobFunding:
    """Handles top-up requests for cluster jobs."""

    def __init__(self, member: Member, engine: EngineClient) -> None:
        self._member = member
        self._engine = engine

    async def fund(self, row: JobRow, credits: int) -> api.Process:
        """Adds credits to a job and returns its resulting status.

        Raises:
            NodeError: MX2002 if it is not running, MX2030 or MX2031 if the cluster or a peer is
                unreachable.
            InsufficientEnergy: MX1301 if the account balance is too low.
        """
        holder = self._member.reconciler.holder_of(row.home)
        for node in (holder, row.node):
            check_not_outdated(self._member.reconciler.membership.ring, node)
        if holder != self._member.name:
            return await self._post_to_peer(holder, f"{row.name}/fund", TopUp("", credits))
        row = await self.require_running(row)
        if row.node == row.home == holder:
            return await self._credit_local(row.name, credits)
        account = self._member.reconciler.account_of(row)
        try:
            top_up = TopUp(await self._member.billing.shares.reserve(account, credits), credits)
        except MaxwellError:
            if self._member.ledger.holds(row.home):
                raise
            await self._await_accounts(row)
            return await self.fund(row, credits)

        async def is_unused() -> bool:
            return self._has_attempt_ended(row)

        # The amendment can outlast this request, and can miss the attempt's bill.
        self._member.billing.release_when(top_up.grant, is_unused)
        self._member.rows.amend(row, lambda now: _with_top_up(now, row.fence, top_up))
        await self._member.rows.wait_until(
            lambda: self._is_recorded(row, top_up) or self._has_attempt_ended(row),
            timeout_s=CONFIRM_TIMEOUT_S,
        )
        if not self._is_recorded(row, top_up):
            if self._has_attempt_ended(row):
                await self._member.billing.release(top_up.grant)
                raise NodeError(
                    f"job {row.name!r} is no longer running on node {row.node}", code="MX2002"
                )
            raise cluster_timeout_error(f"{row.name!r} was not funded")
        return await self._post_to_peer(row.node, f"{row.name}/give", top_up)

    async def record_spend_max(self, row: JobRow, limit_microusd: int) -> None:
        """Stores a job's raised dollar limit for its later attempts, or raises MX2030."""
        reconciler = self._member.reconciler

        def is_recorded() -> bool:
            now = reconciler.jobs.get(row.name)
            return now is None or now.id != row.id or _with_spend_max(now, limit_microusd) is now

        self._member.rows.amend(row, lambda now: _with_spend_max(now, limit_microusd))
        if not await self._member.rows.wait_until(is_recorded, timeout_s=CONFIRM_TIMEOUT_S):
            raise cluster_timeout_error(f"the limit of {row.name!r} may not survive a restart")

    async def follow_total(self, batch: api.Process) -> None:
        """Raises the limits of a batch's active jobs, if they only repeat its total."""
        limit = batch.batch.total_spend_max_microusd if batch.batch else None
        if limit is None or batch.spend_max_microusd is not None:
            return
        body = encode(api.Fund(spend_max=format_cost(limit, exact=True)))

        async def follow(row: JobRow) -> None:
            await self.record_spend_max(row, limit)
            if node := self._member.jobs.get(row.name, row).node:
                path = f"/v1/processes/{row.name}/fund"
                with suppress(MaxwellError):  # The job is not running there.
                    await self._member.relay.request(node, "POST", path, body)

        rows = [row for row in self._member.jobs.values() if row.batch == batch.name]
        await asyncio.gather(*(follow(row) for row in rows if row.state != "ended"))

    async def require_running(self, row: JobRow) -> JobRow:
        """Returns a job's latest row, after waiting briefly for the job to leave `reserved`.

        Raises:
            NodeError: MX2002 if the job is not running.
        """
        reconciler = self._member.reconciler

        def current() -> JobRow:
            found = reconciler.jobs.get(row.name, row)
            return reconciler.with_local_state(found if found.id == row.id else row)

        await self._member.rows.wait_until(
            lambda: current().state != "reserved", timeout_s=CONFIRM_TIMEOUT_S
        )
        if (row := current()).state != "running":
            raise NodeError(
                f"job {row.name!r} is not running",
                code="MX2002",
                hint=f"run `maxwell why {row.name}` for details",
            )
        return row

    async def apply_top_up(self, name: str, top_up: TopUp) -> api.Process:
        """Credits a local job once the cluster store shows the home node's reservation."""
        row = self._member.reconciler.jobs.get(name)
        if row is None or not await self._member.rows.wait_until(
            lambda: self._is_recorded(row, top_up), timeout_s=CONFIRM_TIMEOUT_S
        ):
            raise NodeError(f"job {name!r} is not running on this node", code="MX2002")
        return await self._credit_local(name, top_up.credits)

    async def _await_accounts(self, row: JobRow) -> None:
        """Waits while a job's account moves between nodes, which precedes the change of holder."""
        member = self._member

        def has_moved() -> bool:
            is_holder = member.reconciler.holder_of(row.home) == member.name
            return not is_holder or member.ledger.holds(row.home)

        if not await member.rows.wait_until(has_moved, timeout_s=CONFIRM_TIMEOUT_S):
            raise cluster_timeout_error(f"{row.name!r} was not funded")

    async def _credit_local(self, name: str, credits: int) -> api.Process:
        return (
            await self._engine.request(messages.Give(name, credits), messages.ProcessList)
        ).processes[0]

    def _is_recorded(self, row: JobRow, top_up: TopUp) -> bool:
        current = self._member.reconciler.jobs.get(row.name)
        return current is not None and any(top_up in attempt.gifts for attempt in current.lives)

    def _has_attempt_ended(self, row: JobRow) -> bool:
        """Returns whether the remote run of the job that `row` describes has ended."""
        current = self._member.reconciler.jobs.get(row.name)
        return current is None or all(attempt.fence != row.fence for attempt in current.lives)

    async def _post_to_peer(self, node: str, path: str, top_up: TopUp) -> api.Process:
        response = await self._member.relay.request(
            node, "POST", f"/v1/cluster/jobs/{path}", encode(top_up)
        )
        return _process_decoder.decode(response.body)


def _with_spend_max(row: JobRow, limit_microusd: int) -> JobRow:
    """Returns the job's row with a dollar limit of at least `limit_microusd`."""
    work: dict[str, Any] = msgspec.json.decode(row.work)
    if parse_cost_microusd(work["process"]["spend_max"], what="spend_max") >= limit_microusd:
        return row
    work["process"]["spend_max"] = format_cost(limit_microusd, exact=True)
    return replace(row, work=msgspec.json.encode(work).decode())


def _with_top_up(row: JobRow, fence: int, top_up: TopUp) -> JobRow:
    attempts = tuple(
        replace(attempt, gifts=(*attempt.gifts, top_up))
        if attempt.fence == fence and not attempt.used and top_up not in attempt.gifts
        else attempt
        for attempt in row.lives
    )
    return replace(row, lives=attempts)
