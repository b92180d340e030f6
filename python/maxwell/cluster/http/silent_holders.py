"""Reports what can still be spent on a holder that a revocation or a limit has failed to reach.

The amounts come from the cluster's copy of its ledger.
"""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING

from nats.errors import Error as NatsError

from maxwell.cluster.http.account_home_lookup import account_holders
from maxwell.cluster.http.peer_process_lookup import PEER_TIMEOUT_S, PeerProcesses
from maxwell.cluster.ledger.store import LedgerStore
from maxwell.cluster.transport.unresponsive import collect_unresponsive
from maxwell.config.account_names import split_account
from maxwell.errors import GrantError, NodeError
from maxwell.market.grants.token import PREFIX, read_grant
from maxwell.node.replication.replica import Replica, decode_replica
from maxwell.records.api.models import UnreachedNode
from maxwell.records.api.state_dir import TOKEN_LENGTH_MAX
from maxwell.records.limit_pairs import UNLIMITED_UJ

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable

    from maxwell.cluster.member import Member

type _Rest = tuple[int | None, int | None]
"""The amounts of an `UnreachedNode`."""
type _RestReader = Callable[[str, Replica], _Rest | None]
"""Takes a home and its ledger, and returns None if the grant or account is not in it."""


@asynccontextmanager
async def naming_silent_holders(member: Member, read_rest: _RestReader) -> AsyncGenerator[None]:
    """Adds `unreached` to the error of a request that has not reached its holder."""
    with collect_unresponsive() as unresponsive:
        try:
            yield
        except (NodeError, GrantError) as error:
            # A token is also refused if only a silent node knows its issuer.
            if error.code not in ("MX2031", GrantError.default_code):
                raise
            answering = {member.name, *PeerProcesses(member).nodes} - unresponsive
            silent = sorted(account_holders(member) - answering)
            found = await asyncio.gather(*(_read(member, node, read_rest) for node in silent))
            if not (unreached := [one for one in found if one is not None]):
                raise
            risks = [f"node {one.node} can still spend {one.amount}" for one in unreached]
            text = "; ".join([error.message, *risks])
            failure = type(error)(text, code=error.code, hint=error.hint)
            raise failure.with_unreached(unreached) from None


async def _read(member: Member, node: str, read_rest: _RestReader) -> UnreachedNode | None:
    if member.is_connected:
        store = LedgerStore(member.client)
        row = member.reconciler.nodes.get(node)
        with suppress(NatsError, TimeoutError):
            async with asyncio.timeout(PEER_TIMEOUT_S):
                for home in (node, *(row.adopted if row else ())):
                    rows = await store.read(home, (await store.head(home)).version)
                    if rest := read_rest(home, decode_replica(rows)):
                        return UnreachedNode(node, *rest)
                return None
    return UnreachedNode(node, None, None)


def rest_of_grant(id_or_token: str, _home: str, ledger: Replica) -> _Rest | None:
    """Returns the unspent part of a grant's limits. An unused sub-grant has its parent's."""
    names = [PREFIX + id_or_token.removeprefix(PREFIX)]
    if len(id_or_token) > TOKEN_LENGTH_MAX:
        names = read_grant(id_or_token).accounts
    if names[0] not in ledger.grants:
        return None
    costs: list[int] = []
    energies: list[int] = []
    for limits in filter(None, map(ledger.allowances.get, names)):
        if limits.cost_microusd is not None:
            costs.append(max(0, limits.cost_microusd - limits.spent_microusd))
        if limits.energy_uj is not None and limits.energy_uj < UNLIMITED_UJ:
            energies.append(max(0, limits.energy_uj - limits.drawn_uj))
    return min(costs, default=None), min(energies, default=None)


def rest_of_account(reference: str, home: str, ledger: Replica) -> _Rest | None:
    """Returns an account's daily limit. Its energy has no bound, because it may have an income."""
    name, wanted_home = split_account(reference)
    if name not in ledger.balances or wanted_home not in ("", home):
        return None
    daily = ledger.daily.get(name)
    return daily.limit_microusd if daily else None, None
