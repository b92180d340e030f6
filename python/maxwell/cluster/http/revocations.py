"""Revokes a grant or limits an account, and names the nodes that were not reached.

This runs on the node that has the ledger: its home, or a peer that has adopted it. A home that is
cut off from the cluster can go on spending a fixed part of the ledger, its *offline share*.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from maxwell.cluster.http.peer_process_lookup import PEER_TIMEOUT_S
from maxwell.errors import MaxwellError, NodeError
from maxwell.node.rpc import messages
from maxwell.records.api import models as api
from maxwell.records.limit_pairs import UNLIMITED_UJ

if TYPE_CHECKING:
    from maxwell.cluster.member import Member
    from maxwell.node.http.engine_client import EngineClient


async def revoke(member: Member, engine: EngineClient, operation: messages.Revoke) -> api.Grant:
    """Returns the grant's last status; raises `NodeError` if the cluster has not stored its end."""
    assert engine.replication is not None
    grant = None
    try:
        async with engine.replication(operation):
            grant = (await engine.request_locally(operation, messages.GrantList)).grants[0]
    except NodeError as error:
        if grant is None:
            raise
        text = f"{error.message}; {_describe_risk(member, grant)}"
        failure = NodeError(text, code=error.code, hint=error.hint)
        raise failure.with_unreached(_whole_rest(peer, grant) for peer in _peers(member)) from None
    # A silent peer needs this node for each call, unless it is the home and has an offline share.
    # In that case, the engine has put it in `grant.unreached`.
    unreached = {
        peer: api.UnreachedNode(peer, spendable_microusd=0, spendable_uj=0)
        for peer in await _silent_peers(member)
    }
    unreached |= {one.node: one for one in grant.unreached or ()}
    return replace(grant, unreached=list(unreached.values()) or msgspec.UNSET)


async def set_limit(
    member: Member, engine: EngineClient, operation: messages.LimitAccount
) -> api.Account:
    """Returns the account's status; raises `NodeError` if the cluster has not stored the limit."""
    assert engine.replication is not None
    account = None
    try:
        async with engine.replication(operation):
            account = (await engine.request_locally(operation, messages.AccountList)).accounts[0]
    except NodeError as error:
        if account is None or not (peers := _peers(member)):
            raise
        text = f"{error.message}; the other nodes ({', '.join(peers)}) keep the earlier limit"
        unreached = [
            api.UnreachedNode(peer, spendable_microusd=None, spendable_uj=None) for peer in peers
        ]
        raise NodeError(text, code=error.code, hint=error.hint).with_unreached(unreached) from None
    return account


def _peers(member: Member) -> list[str]:
    return sorted(member.reconciler.members.keys() - {member.name})


async def _silent_peers(member: Member) -> list[str]:
    members = member.reconciler.members
    silent = members.keys() - {member.name}

    async def ask(peer: str) -> None:
        with suppress(MaxwellError):
            await member.relay.request(peer, "GET", f"{api.API}/node", timeout_s=PEER_TIMEOUT_S)
            silent.remove(peer)

    await asyncio.gather(*(ask(peer) for peer in sorted(silent) if members[peer].is_up))
    return sorted(silent)


def _whole_rest(node: str, grant: api.Grant) -> api.UnreachedNode:
    """Reports that a node can spend all that the grant has left. None stands for no limit."""
    limit = grant.cost_microusd
    microusd = None if limit is None else max(0, limit - grant.spent_microusd)
    energy_uj = grant.left_uj if grant.energy_uj < UNLIMITED_UJ else None
    return api.UnreachedNode(node, microusd, energy_uj)


def _describe_risk(member: Member, grant: api.Grant) -> str:
    peers = ", ".join(_peers(member))
    amount = _whole_rest(peers, grant).amount
    return f"the other nodes ({peers or 'unknown'}) were not reached, and can still spend {amount}"
