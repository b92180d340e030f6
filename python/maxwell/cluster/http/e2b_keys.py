"""Lets an E2B API key work on every node. The node that issued it opens it for its peers."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec
from starlette.routing import Route

from maxwell.cluster.http.peer_process_lookup import PEER_TIMEOUT_S
from maxwell.errors import MaxwellError
from maxwell.node.http.responses import json_response
from maxwell.records.api.auth_token import TOKEN_FILE, load_or_create_token

if TYPE_CHECKING:
    from pathlib import Path

    from starlette.requests import Request
    from starlette.responses import Response

    from maxwell.cluster.member import Member

_PATH: Final = "/v1/cluster/e2b-keys"


class PeerKeys:
    """Both sides of the exchange. `state` is the node's state directory."""

    def __init__(self, member: Member, state: Path) -> None:
        self._member, self._state = member, state
        self.peer_routes: Final = [Route(_PATH, self._open, methods=["POST"])]

    async def open(self, key: str) -> str | None:
        """Implements `PeerKeyOpener`."""
        nodes = self._member.reconciler.nodes.values()
        peers = [node.name for node in nodes if node.is_up and node.name != self._member.name]
        answers = await asyncio.gather(*(self._ask(peer, key) for peer in peers))
        return next((grant for grant in answers if grant is not None), None)

    async def _ask(self, peer: str, key: str) -> str | None:
        with suppress(MaxwellError):  # The peer is down.
            relay = self._member.relay
            response = await relay.request(
                peer, "POST", _PATH, key.encode(), timeout_s=PEER_TIMEOUT_S
            )
            return msgspec.json.decode(response.body, type=str | None)
        return None

    async def _open(self, request: Request) -> Response:
        from maxwell.node.e2b.keys import open_key

        key = (await request.body()).decode(errors="replace")
        return json_response(open_key(load_or_create_token(self._state / TOKEN_FILE), key))
