"""Identifies the client of a control request by its API key."""

from __future__ import annotations

import asyncio
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.api import models as api
from maxwell.api.state_dir import E2B_ENV_FILE
from maxwell.daemon.e2b.errors import E2bError
from maxwell.daemon.e2b.keys import KEY_PATTERN, open_key
from maxwell.daemon.e2b.node_calls import NodeCalls

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.types import ASGIApp

    from maxwell.api.auth_token import ReloadingToken
    from maxwell.daemon.http.app import PeerKeyOpener
    from maxwell.util.clock import Clock

PEER_KEY_S: Final = 30
"""How long a peer's answer about its key is used, and so how late a rotation takes effect."""


class Caller(NamedTuple):
    """The operator, or a tenant."""

    node: NodeCalls
    """Has the caller's limits and view."""
    grant_id: str = ""
    """The ID of a tenant's root grant."""

    async def require_active_grant(self) -> None:
        """Raises `E2bError` if a tenant's grant has ended. Call it before work outside a job."""
        if self.grant_id:
            await self.node.ask(list[api.Grant], "GET", "/grants")


class Callers:
    """Opens this node's keys, and in a cluster has the peers open theirs."""

    def __init__(
        self, app: ASGIApp, token: ReloadingToken, clock: Clock, ask_peers: PeerKeyOpener | None
    ) -> None:
        self._app, self._token, self._clock, self._ask_peers = app, token, clock, ask_peers
        self._peer_keys: dict[str, tuple[str, float]] = {}
        self._asking = asyncio.Lock()

    async def of(self, request: Request) -> Caller:
        """Returns a request's caller, or raises `E2bError`."""
        key = request.headers.get("x-api-key", "")
        if (grant := open_key(str(self._token), key)) is None:
            grant = await self._open_peer_key(key)
        if grant is None:
            raise E2bError(
                HTTPStatus.UNAUTHORIZED,
                f"missing or invalid API key; use the one in the node's {E2B_ENV_FILE}, or from "
                "`maxwell grant e2b`",
            )
        if not grant:
            return Caller(NodeCalls(self._app))
        from maxwell.grants.token import read_grant

        return Caller(NodeCalls(self._app, grant), read_grant(grant).id)

    async def _open_peer_key(self, key: str) -> str | None:
        if self._ask_peers is None or KEY_PATTERN.fullmatch(key) is None:
            return None
        if (grant := self._remembered(key)) is not None:
            return grant
        async with self._asking:  # Invalid keys must not flood the cluster.
            if (grant := self._remembered(key)) is not None:
                return grant
            if (grant := await self._ask_peers(key)) is not None:
                now_s = self._clock.monotonic_s()
                self._peer_keys = {k: v for k, v in self._peer_keys.items() if v[1] > now_s}
                self._peer_keys[key] = grant, now_s + PEER_KEY_S
        return grant

    def _remembered(self, key: str) -> str | None:
        grant, until_s = self._peer_keys.get(key, ("", 0.0))
        return grant if until_s > self._clock.monotonic_s() else None
