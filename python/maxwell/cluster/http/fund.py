"""Tops up a running job on any node from the account that submitted it.

The home node reserves the extra energy and records it in the job's row. Only then does the
executing node credit the job. Its bill covers both the initial funds and the top-up.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.api import models as api
from maxwell.cluster.core.rows import TopUp
from maxwell.cluster.http.job_registration import cluster_timeout_error
from maxwell.daemon.http.responses import encode
from maxwell.daemon.rpc import messages
from maxwell.errors import NodeError

if TYPE_CHECKING:
    from maxwell.cluster.core.rows import JobRow
    from maxwell.cluster.member import Member
    from maxwell.daemon.http.engine_client import EngineClient

CONFIRM_TIMEOUT_S: Final = 10.0
"""A top-up is refunded if it does not appear in the job's row within this time."""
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
        if row.home != self._member.name:
            return await self._post_to_peer(row.home, f"{row.name}/fund", TopUp("", credits))
        row = self._member.reconciler.with_local_state(row)
        if row.state != "running":
            raise NodeError(
                f"{row.name!r} does not run",
                code="MX2002",
                hint=f"`maxwell why {row.name}` says how it stands",
            )
        if row.node == row.home:
            return await self._credit_local(row.name, credits)
        top_up = TopUp(await self._member.billing.reserve(row.account, credits), credits)
        self._member.reconciler.amend(
            row.name, row.id, lambda now: _with_top_up(now, row.fence, top_up)
        )
        self._member.wake()
        await self._member.wait_until(
            lambda: self._is_recorded(row, top_up) or self._has_attempt_ended(row),
            timeout_s=CONFIRM_TIMEOUT_S,
        )
        if not self._is_recorded(row, top_up):
            await self._member.billing.release(top_up.grant)
            if self._has_attempt_ended(row):
                raise NodeError(f"{row.name!r} does not run there any more", code="MX2002")
            raise cluster_timeout_error(f"{row.name!r} was given nothing")
        return await self._post_to_peer(row.node, f"{row.name}/give", top_up)

    async def apply_top_up(self, name: str, gift: TopUp) -> api.Process:
        """Adds credits to a local job once its row shows that the paying node reserved them."""
        row = self._member.reconciler.jobs.get(name)
        if row is None or not await self._member.wait_until(
            lambda: self._is_recorded(row, gift), timeout_s=CONFIRM_TIMEOUT_S
        ):
            raise NodeError(f"{name!r} does not run here", code="MX2002")
        return await self._credit_local(name, gift.credits)

    async def _credit_local(self, name: str, credits: int) -> api.Process:
        return (
            await self._engine.request(messages.Give(name, credits), messages.ProcessList)
        ).processes[0]

    def _is_recorded(self, row: JobRow, top_up: TopUp) -> bool:
        current = self._member.reconciler.jobs.get(row.name)
        return current is not None and any(top_up in attempt.gifts for attempt in current.lives)

    def _has_attempt_ended(self, row: JobRow) -> bool:
        """Returns whether the attempt being topped up has ended."""
        current = self._member.reconciler.jobs.get(row.name)
        return current is None or all(attempt.fence != row.fence for attempt in current.lives)

    async def _post_to_peer(self, node: str, path: str, top_up: TopUp) -> api.Process:
        response = await self._member.relay.request(
            node, "POST", f"/v1/cluster/jobs/{path}", encode(top_up)
        )
        return _process_decoder.decode(response.body)


def _with_top_up(row: JobRow, fence: int, top_up: TopUp) -> JobRow:
    """Returns the row with a top-up added to the unpaid attempt with token `fence`, if any."""
    attempts = tuple(
        replace(attempt, gifts=(*attempt.gifts, top_up))
        if attempt.fence == fence and top_up not in attempt.gifts
        else attempt
        for attempt in row.lives
    )
    return replace(row, lives=attempts)
