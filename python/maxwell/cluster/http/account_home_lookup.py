"""Finds the node that holds an account or a grant: its home node, or the node that took over.

No index exists, so a lookup asks the peers. An *issuer* is a public key that signs grants' tokens,
and narrows down whom to ask. An answer is cached for as long as that peer's `_Tenure` is the same.

`of_grant` takes the first of these: the cached node, this node if the grant is active here, a peer
on which it is active, and a node that still has its exited jobs. `of_account` takes the node of
`NAME@NODE` or its adopter, then this node's own account, and then the only other one with the name.
While a ledger returns to its home, no node may have its grants; see `are_settled`.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from starlette.routing import Route

from maxwell.cluster.http.peer_process_lookup import PeerProcesses, ask_peer
from maxwell.cluster.ledger.store import LEDGER_SCHEMAS
from maxwell.config.account_names import is_qualified, join_account, split_account
from maxwell.errors import GrantError, NodeError, choices_hint
from maxwell.market.grants.token import PREFIX, grant_of, read_grant, trusted_issuer
from maxwell.node.http.grant_auth import ADOPTED_ISSUERS, issuer_key, issuer_key_for
from maxwell.node.http.responses import json_response
from maxwell.node.rpc import messages
from maxwell.records.api import models as api

if TYPE_CHECKING:
    from collections.abc import Iterable

    from starlette.requests import Request
    from starlette.responses import Response

    from maxwell.cluster.member import Member
    from maxwell.market.grants.token import Grant
    from maxwell.node.http.engine_client import EngineClient

CACHE_SIZE: Final = 10_000
"""Number of grants whose home node is cached."""
_TOKEN_CACHE_SIZE: Final = 1_000
_ISSUERS_PATH: Final = "/v1/cluster/issuers"
_GRANTS_PATH: Final = "/v1/cluster/grants"
_RETRY_HINT: Final = (
    "try again in 30 seconds, by when another node should have taken over its accounts; "
    "`maxwell node ls` shows its status"
)

type _Tenure = tuple[int, tuple[str, ...], str] | None
"""A node's epoch, adopted homes and holder. Grants move only when this changes."""


def home_down_error(subject: str, node: str) -> NodeError:
    return NodeError(
        f"{subject} is on node {node}, which is not responding", code="MX2031", hint=_RETRY_HINT
    )


def _incomplete_search_error(subject: str, nodes: Iterable[str]) -> NodeError:
    return NodeError(
        f"{subject} not found, but may be on a node that is not responding: "
        f"{', '.join(sorted(nodes))}",
        code="MX2031",
        hint="run `maxwell node ls` to check whether the node is down; remove a retired node "
        "with `maxwell node rm NAME`",
    )


def account_holders(member: Member) -> set[str]:
    """Returns the members that are up, and those whose accounts no node has taken over yet."""
    members = member.reconciler.members.values()
    adopted = {home for node in members if node.is_up for home in node.adopted}
    return {node.name for node in members if node.is_up or node.name not in adopted}


class HomeNodes:
    """Looks up accounts and grants on this node and its peers."""

    def __init__(self, member: Member, engine: EngineClient) -> None:
        self._member = member
        self._engine = engine
        self._live_peers = PeerProcesses(member)
        self._issuers: dict[str, tuple[_Tenure, list[str]]] = {}
        """The public keys of the grants that each peer holds."""
        self._grant_homes: dict[str, tuple[str, _Tenure]] = {}
        self._tokens: dict[str, Grant] = {}
        """Tokens whose signatures were verified. Their holder checks them again."""
        self.peer_routes: Final = [
            Route(_ISSUERS_PATH, self._serve_issuers),
            Route(f"{_GRANTS_PATH}/{{id}}", self._serve_has_grant),
        ]

    @property
    def _peers(self) -> set[str]:
        return account_holders(self._member) - {self._member.name}

    def _tenure(self, node: str) -> _Tenure:
        row = self._member.reconciler.nodes.get(node)
        return row and (row.epoch, row.adopted, self._member.reconciler.holder_of(node))

    async def query[T](
        self, path: str, kind: type[T], nodes: Iterable[str] | None = None
    ) -> dict[str, T]:
        """Sends a GET request to peers, and returns the successful responses by node."""
        responses: dict[str, T] = {}

        async def get(node: str) -> None:
            if (response := await ask_peer(self._member, node, path, kind)) is not None:
                responses[node] = response

        live = set(self._live_peers.nodes)
        await asyncio.gather(*map(get, live if nodes is None else live.intersection(nodes)))
        return {node: responses[node] for node in sorted(responses)}

    async def of_account(self, reference: str) -> tuple[str, str]:
        """Resolves `NAME` or `NAME@NODE` to its holder, and its name in the holder's ledger.

        An account that was opened on this node takes precedence.

        Raises:
            NodeError: MX2002 if the account or node does not exist, MX2005 if several peers have
                the name, MX2031 if a peer that may have the account does not respond.
        """
        node, name = await self._find_account(reference)
        reconciler = self._member.reconciler
        row, holder = reconciler.nodes.get(node), reconciler.holder_of(node)
        if row is not None and row.problem and holder != node and not is_qualified(name):
            return holder, join_account(name, node)  # The node is up, but its copy is outdated.
        return node, name

    async def _find_account(self, reference: str) -> tuple[str, str]:
        name, node = split_account(reference)
        if is_qualified(reference):
            holder = self._member.reconciler.holder_of(node)
            if holder != node and node not in (self._member.name, *self._live_peers.nodes):
                return holder, reference
            nodes = sorted({self._member.name, *self._peers})
            if node not in nodes:
                raise NodeError(
                    f"node {node!r} not found", code="MX2002", hint=choices_hint(node, nodes)
                )
            if node not in (self._member.name, *self._live_peers.nodes):
                raise home_down_error(f"account {name!r}", node)
            return node, name
        if name == messages.DEFAULT_ACCOUNT:
            return self._member.name, name
        local = await self._engine.request(messages.ListAccounts(), messages.AccountList)
        if any(account.name == name for account in local.accounts):
            return self._member.name, name
        listed = await self.query(f"{api.API}/accounts", list[api.Account])
        matches = {
            split_account(account.name).home or node: (node, account.name)
            for node, found in {self._member.name: local.accounts, **listed}.items()
            for account in found
            if split_account(account.name).name == name
        }
        homes = sorted(matches)
        if len(homes) > 1:
            raise NodeError(
                f"account name {name!r} is ambiguous: it exists on nodes {', '.join(homes)}",
                code="MX2005",
                hint=f"use {' or '.join(join_account(name, node) for node in homes)}",
            )
        unreachable = self._peers - listed.keys()
        if homes and unreachable:
            raise NodeError(
                f"account name {name!r} may be ambiguous: it exists on node {homes[0]}, and may "
                f"also be on a node that is not responding: {', '.join(sorted(unreachable))}",
                code="MX2031",
                hint=f"use {join_account(name, homes[0])} to select the account on node {homes[0]}",
            )
        if homes:
            return matches[homes[0]]
        if unreachable:
            raise _incomplete_search_error(f"account {name!r}", unreachable)
        names = sorted({a.name for found in (local.accounts, *listed.values()) for a in found})
        raise NodeError(
            f"account {name!r} not found", code="MX2002", hint=choices_hint(name, names)
        )

    async def of_token(self, token: str) -> str:
        """Returns the node that holds a token's grant.

        Raises:
            GrantError: MX1620 if no known node signed it.
            NodeError: MX2031 if its node may be down.
        """
        if (grant := self._tokens.get(token)) is None:
            grant = self._tokens[token] = await self._verify(token)
            if len(self._tokens) > _TOKEN_CACHE_SIZE:
                del self._tokens[next(iter(self._tokens))]
        return await self.of_grant(grant.id, grant.mint)

    async def _verify(self, token: str) -> Grant:
        try:
            return read_grant(token, issuer_key_for(token))
        except GrantError:
            await self._refresh_issuers()
            keys = {key for _, known in self._issuers.values() for key in known}
            try:
                return read_grant(token, trusted_issuer(token, issuer_key(), keys))
            except GrantError as error:
                if self._peers - self._issuers.keys():
                    error.hint = (
                        "the node that issued the grant may be down; try again later, or connect "
                        "to that node"
                    )
                raise

    async def are_settled(self) -> bool:
        """Returns False while a ledger returns to its home, when no node may have its grants."""
        await self._refresh_issuers()
        return self._are_settled

    @property
    def _are_settled(self) -> bool:
        """Whether every healthy node that is up has its own ledger back."""
        member, reconciler = self._member, self._member.reconciler
        if not reconciler.has_lease(member.now_ms()):
            return member.is_connected
        healthy = (n.name for n in reconciler.members.values() if n.is_up and not n.problem)
        return all(map(self._has_own_ledger, healthy))

    def _has_own_ledger(self, node: str) -> bool:
        if self._member.reconciler.nodes[node].schema_max < max(LEDGER_SCHEMAS):
            return True  # Its release is too old to take back every ledger, so do not wait.
        if self._member.reconciler.holder_of(node) != node:
            return False
        if node == self._member.name:
            return self._member.ledger.holds(node)
        return node in self._issuers and self._issuers[node][0] == self._tenure(node)

    async def may_be_away(self, token: str, refuser: str) -> bool:
        """Returns whether an unreachable node may hold a grant that `refuser` does not have."""
        if (grant := self._tokens.get(token)) is None:
            return bool(self._peers - self._issuers.keys())
        if self._grant_homes.get(grant.id) == (refuser, self._tenure(refuser)):
            return False
        found = await self.query(f"{_GRANTS_PATH}/{grant.id}?active=1", bool, self._peers)
        return found.keys() != self._peers

    async def of_grant(self, grant_id: str, key: str | None = None) -> str:
        """Returns a grant's home node. For an unknown grant, returns a node to report the error.

        The signing `key` narrows the search but does not identify a node, because nodes that run as
        the same user may share a key.

        Raises:
            NodeError: MX2031 if its node may be down.
        """
        name = self._member.name
        home, tenure = self._grant_homes.get(grant_id, ("", None))
        if tenure != self._tenure(home) or not (home == name or home in self._peers):
            if await self._has_grant(grant_id, is_active=True):
                home = name
            else:
                return await self._search(grant_id, key)
        self.remember(grant_id, home)
        if home not in (name, *self._live_peers.nodes):
            raise home_down_error("the grant", home)
        return home

    async def _search(self, grant_id: str, key: str | None) -> str:
        """Finds the peer on which a grant is active, or else a node that ran its jobs.

        The latter is cached only if every candidate has answered and no ledger was moving, because
        the grant might otherwise be active elsewhere. `others` are the peers that lack its key.
        """
        await self._refresh_issuers()
        others = {node for node, (_, keys) in self._issuers.items() if key not in (None, *keys)}
        candidates, path = self._peers - others, f"{_GRANTS_PATH}/{grant_id}"
        is_local = key in (None, issuer_key(), *ADOPTED_ISSUERS)  # It may be signed here.
        were_settled = self._are_settled
        found = await self.query(f"{path}?active=1", bool, candidates)
        is_active = any(found.values())
        if not is_active:
            if is_local and await self._has_grant(grant_id, is_active=False):
                return self._member.name
            found = await self.query(path, bool, found)
        if home := next((node for node, has_grant in found.items() if has_grant), None):
            if is_active or (were_settled and found.keys() == candidates):
                self.remember(grant_id, home)
            return home
        if unreachable := candidates - found.keys():
            raise _incomplete_search_error("grant", unreachable)
        return self._member.name if is_local or not found else min(found)

    def remember(self, grant_id: str, node: str) -> None:
        self._grant_homes[grant_id] = node, self._tenure(node)
        if len(self._grant_homes) > CACHE_SIZE:
            del self._grant_homes[next(iter(self._grant_homes))]

    async def _refresh_issuers(self) -> None:
        tenures = {node: self._tenure(node) for node in self._peers}
        current = {node for node, (seen, _) in self._issuers.items() if seen == tenures.get(node)}
        found = await self.query(_ISSUERS_PATH, list[str], tenures.keys() - current)
        for node, keys in found.items():
            self._issuers[node] = tenures[node], keys

    async def _has_grant(self, grant_id: str, *, is_active: bool) -> bool:
        """Returns whether a grant is active on this node or, unless `is_active`, has been."""
        name, reconciler = self._member.name, self._member.reconciler
        if is_active and reconciler.metrics.problem and reconciler.holder_of(name) != name:
            return False
        if self._grant_homes.get(grant_id) == (name, self._tenure(name)):
            return True
        active = await self._engine.request(messages.ListGrants(), messages.GrantList)
        if any(grant.id == grant_id for grant in active.grants):
            return True
        if is_active:
            return False
        listed = await self._engine.request(messages.ListProcesses(all=True), messages.ProcessList)
        return any(grant_of(process.account) == PREFIX + grant_id for process in listed.processes)

    async def _serve_issuers(self, _request: Request) -> Response:
        if not self._member.ledger.holds(self._member.name):  # The import may add keys.
            raise home_down_error("the grant", self._member.name)
        return json_response([issuer_key(), *ADOPTED_ISSUERS])

    async def _serve_has_grant(self, request: Request) -> Response:
        is_active = "active" in request.query_params
        return json_response(await self._has_grant(request.path_params["id"], is_active=is_active))
