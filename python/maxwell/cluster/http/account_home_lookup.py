"""Finds the home node of an account or a grant: the node that holds its credits."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final, TypeVar

import msgspec
from starlette.routing import Route

from maxwell.api import models as api
from maxwell.cluster.http.peer_process_lookup import PEER_TIMEOUT_S, PeerProcesses
from maxwell.daemon.http.grant_auth import issuer_key
from maxwell.daemon.http.responses import json_response
from maxwell.daemon.rpc import messages
from maxwell.errors import GrantError, MaxwellError, NodeError, choices_hint
from maxwell.grants.token import PREFIX, grant_of, read_grant

if TYPE_CHECKING:
    from collections.abc import Iterable

    from starlette.requests import Request
    from starlette.responses import Response

    from maxwell.cluster.member import Member
    from maxwell.daemon.http.engine_client import EngineClient

CACHE_SIZE: Final = 10_000
"""Number of grants whose home node is cached."""
_ISSUER_PATH: Final = "/v1/cluster/issuer"
_GRANTS_PATH: Final = "/v1/cluster/grants"
_RETRY_HINT: Final = "try again when the node is back; `maxwell node ls` shows its status"

T = TypeVar("T")


def home_down_error(subject: str, node: str) -> NodeError:
    """Returns the error for an account or grant whose home node does not respond."""
    return NodeError(
        f"{subject} is on node {node}, which is not responding", code="MX2031", hint=_RETRY_HINT
    )


def _incomplete_search_error(subject: str, nodes: Iterable[str]) -> NodeError:
    return NodeError(
        f"{subject} not found, but may be on a node that is not responding: "
        f"{', '.join(sorted(nodes))}",
        code="MX2031",
        hint="run `maxwell node ls` to check whether the node is down or needs an upgrade; remove "
        "a retired node with `maxwell node rm NAME`",
    )


class HomeNodes:
    """Looks up accounts and grants on this node and its peers."""

    def __init__(self, member: Member, engine: EngineClient) -> None:
        self._member = member
        self._engine = engine
        self._live_peers = PeerProcesses(member)
        self._issuers: dict[str, tuple[int, str]] = {}
        """Each peer's epoch, and the public key that it signed grants with in that epoch."""
        self._grant_homes: dict[str, str] = {}
        self.peer_routes: Final = [
            Route(_ISSUER_PATH, self._serve_issuer),
            Route(f"{_GRANTS_PATH}/{{id}}", self._serve_has_grant),
        ]

    @property
    def _peers(self) -> set[str]:
        """All other nodes, including those that are down but not those that were removed."""
        return self._member.reconciler.members.keys() - {self._member.name}

    async def query(
        self, path: str, kind: type[T], nodes: Iterable[str] | None = None
    ) -> dict[str, T]:
        """Sends a GET request to peers, and returns the successful responses by node."""
        responses: dict[str, T] = {}

        async def get(node: str) -> None:
            with suppress(MaxwellError):
                relay = self._member.relay
                response = await relay.request(node, "GET", path, timeout_s=PEER_TIMEOUT_S)
                responses[node] = msgspec.json.decode(response.body, type=kind)

        live = set(self._live_peers.nodes)
        await asyncio.gather(*map(get, live if nodes is None else live.intersection(nodes)))
        return {node: responses[node] for node in sorted(responses)}

    async def of_account(self, reference: str) -> tuple[str, str]:
        """Resolves `NAME` or `NAME@NODE` to a node and a name. A local account takes precedence.

        Raises:
            NodeError: MX2002 if the account or node does not exist, MX2005 if several peers have
                the name, MX2031 if a peer that may have the account does not respond.
        """
        name, separator, node = reference.partition("@")
        if separator:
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
        homes = [node for node, found in listed.items() if any(a.name == name for a in found)]
        if len(homes) > 1:
            raise NodeError(
                f"account name {name!r} is ambiguous: it exists on nodes {', '.join(homes)}",
                code="MX2005",
                hint=f"use {' or '.join(f'{name}@{node}' for node in homes)}",
            )
        unreachable = self._peers - listed.keys()
        if homes and unreachable:
            raise NodeError(
                f"account name {name!r} may be ambiguous: it exists on node {homes[0]}, and may "
                f"also be on a node that is not responding: {', '.join(sorted(unreachable))}",
                code="MX2031",
                hint=f"use {name}@{homes[0]} to select the account on node {homes[0]}",
            )
        if homes:
            return homes[0], name
        if unreachable:
            raise _incomplete_search_error(f"account {name!r}", unreachable)
        names = sorted({a.name for found in (local.accounts, *listed.values()) for a in found})
        raise NodeError(
            f"account {name!r} not found", code="MX2002", hint=choices_hint(name, names)
        )

    async def of_token(self, token: str) -> str:
        """Returns the node that issued a token.

        Raises:
            GrantError: MX1620 if no known node signed it.
            NodeError: MX2031 if its node may be down.
        """
        try:
            grant = read_grant(token, issuer_key())
        except GrantError as error:
            await self._refresh_issuers()
            for key in {key for _, key in self._issuers.values()}:
                with suppress(GrantError):
                    grant = read_grant(token, key)
                    break
            else:
                if self._peers - self._issuers.keys():
                    error.hint = (
                        "the node that issued the grant may be down or run an older version; try "
                        "again later, or connect to that node"
                    )
                raise
        return await self.of_grant(grant.id, grant.mint)

    async def of_grant(self, grant_id: str, key: str | None = None) -> str:
        """Returns a grant's home node. For an unknown grant, returns a node to report the error.

        The signing `key` narrows the search but does not identify a node, because nodes that run as
        the same user may share a key.

        Raises:
            NodeError: MX2031 if its node may be down.
        """
        home = self._grant_homes.get(grant_id)
        if home in self._member.reconciler.nodes.keys() - self._member.reconciler.members.keys():
            home = None  # The node was removed.
        if home is None and await self._has_grant(grant_id):
            home = self._member.name
        if home is None:
            await self._refresh_issuers()
            others = {node for node, (_, used) in self._issuers.items() if key not in (None, used)}
            candidates = self._peers - others
            found = await self.query(f"{_GRANTS_PATH}/{grant_id}", bool, candidates)
            home = next((node for node, has_grant in found.items() if has_grant), None)
            if home is None:
                if unreachable := candidates - found.keys():
                    raise _incomplete_search_error("grant", unreachable)
                is_local = key in (None, issuer_key()) or not found
                return self._member.name if is_local else min(found)
        self.remember(grant_id, home)
        if home not in (self._member.name, *self._live_peers.nodes):
            raise home_down_error("the grant", home)
        return home

    def remember(self, grant_id: str, node: str) -> None:
        """Caches a grant's home node, which never changes."""
        self._grant_homes[grant_id] = node
        if len(self._grant_homes) > CACHE_SIZE:
            del self._grant_homes[next(iter(self._grant_homes))]

    async def _refresh_issuers(self) -> None:
        epochs = {name: row.epoch for name, row in self._member.reconciler.nodes.items()}
        current = {node for node, (epoch, _) in self._issuers.items() if epoch == epochs.get(node)}
        for node, key in (await self.query(_ISSUER_PATH, str, self._peers - current)).items():
            self._issuers[node] = epochs[node], key

    async def _has_grant(self, grant_id: str) -> bool:
        """Returns whether a grant is active on this node, or paid for a job in the history."""
        if self._grant_homes.get(grant_id) == self._member.name:
            return True
        active = await self._engine.request(messages.ListGrants(), messages.GrantList)
        if any(grant.id == grant_id for grant in active.grants):
            return True
        listed = await self._engine.request(messages.ListProcesses(all=True), messages.ProcessList)
        return any(grant_of(process.account) == PREFIX + grant_id for process in listed.processes)

    async def _serve_issuer(self, _request: Request) -> Response:
        return json_response(issuer_key())

    async def _serve_has_grant(self, request: Request) -> Response:
        return json_response(await self._has_grant(request.path_params["id"]))
