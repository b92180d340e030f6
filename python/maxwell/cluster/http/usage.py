"""Combines the daily usage of all nodes into one report.

A job's home node records its usage in the transaction that charges its account. The executing node
records the same usage under `hosted:HOME`, which the cluster report omits.
"""

from __future__ import annotations

import asyncio
from datetime import date
from typing import TYPE_CHECKING, Final
from urllib.parse import urlencode

import msgspec
from msgspec.structs import replace

from maxwell.cluster.http.account_home_lookup import account_holders
from maxwell.config.account_names import split_account
from maxwell.errors import MaxwellError
from maxwell.market.grants.token import PREFIX
from maxwell.node.http.responses import json_response
from maxwell.node.rpc import messages
from maxwell.node.services.reservations import HOLDER
from maxwell.node.storage.usage import reporting_account
from maxwell.records.api.daily_usage import HOSTED_PREFIX, AccountDay
from maxwell.records.api.missing_nodes import ALL_PEERS, MISSING_NODES_HEADER, join_names

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from maxwell.cluster.member import Member
    from maxwell.node.http.engine_client import EngineClient

TIMEOUT_S: Final = 10.0
_decoder: Final = msgspec.json.Decoder(list[AccountDay])


class ClusterUsage:
    """Extends a single node's response to a validated usage request."""

    def __init__(self, member: Member, engine: EngineClient) -> None:
        self._member = member
        self._engine = engine

    async def add_reservations(self, request: Request, local: Response) -> Response:
        """Adds this node's name, and the credits reserved for jobs on other nodes."""
        rows = {(row.day, row.account): row for row in _decoder.decode(local.body)}
        today = self._member.clock.utc_now().date()
        day = today.isoformat()
        since, until = (request.query_params.get(key, day) for key in ("since", "until"))
        if date.fromisoformat(since) <= today <= date.fromisoformat(until):
            listing = await self._engine.request(messages.ListGrants(), messages.GrantList)
            grants = {PREFIX + grant.id: grant for grant in listing.grants}
            for name in (name for name, grant in grants.items() if grant.holder == HOLDER):
                account = reporting_account(grants[name].account)
                row = rows.setdefault((day, account), AccountDay(day=day, account=account))
                row.reserved_credits += grants[name].left_uj
                if account in grants:
                    row.holder, row.payer = grants[account].holder, grants[account].account
        return json_response([replace(rows[key], node=self._member.name) for key in sorted(rows)])

    async def add_peers(self, request: Request, local: Response) -> Response:
        """Adds the usage of peers, and lists those that did not respond in a header."""
        query = dict(request.query_params)
        if query.pop("local", "") in ("1", "true"):
            return local
        peers = sorted(account_holders(self._member) - {self._member.name})
        path = f"{request.url.path}?{urlencode(query)}"
        results = await asyncio.gather(*(self._fetch(node, path) for node in peers))
        rows = _decoder.decode(local.body) + [row for found in results for row in found or ()]
        rows = _by_home(rows)
        rows.sort(key=lambda row: (row.day, row.account, row.node))
        response = json_response([r for r in rows if not r.account.startswith(HOSTED_PREFIX)])
        missing = [node for node, found in zip(peers, results, strict=True) if found is None]
        if missing or not self._member.is_connected:
            response.headers[MISSING_NODES_HEADER] = join_names(missing) or ALL_PEERS
        return response

    async def _fetch(self, node: str, path: str) -> list[AccountDay] | None:
        try:
            response = await self._member.relay.request(node, "GET", path, timeout_s=TIMEOUT_S)
            return [replace(row, node=node) for row in _decoder.decode(response.body)]
        except MaxwellError, msgspec.DecodeError:
            return None


def _by_home(rows: list[AccountDay]) -> list[AccountDay]:
    """Reports adopted accounts under their home node, in place of that node's older rows."""
    found: dict[tuple[str, str, str], AccountDay] = {}
    for row in rows:
        account = split_account(row.account).name
        payer = split_account(row.payer).name
        if home := split_account(row.payer or row.account).home:
            found[row.day, account, home] = replace(row, account=account, payer=payer, node=home)
        else:
            found.setdefault((row.day, account, row.node), row)
    return list(found.values())
