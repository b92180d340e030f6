"""Carries a `GatewayLink` over the relay, to the gateway of another node.

Unlike `maxwell.cluster.http.proxy`, a tunnel passes bytes, so headers and interim responses arrive
unchanged. Its parts are numbered and can be repeated, so a lost message loses no paid reply. The
`_Entrance` sends each part by PUT and fetches each by POST, for which 204 means "ask again".
"""

from __future__ import annotations

import asyncio
import secrets
from contextlib import suppress
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from starlette.responses import Response
from starlette.routing import Route

from maxwell.errors import MaxwellError, NodeError
from maxwell.node.async_tasks import within
from maxwell.node.http.reply_deliveries import STALL_TIMEOUT_S

if TYPE_CHECKING:
    from starlette.requests import Request

    from maxwell.cluster.member import Member
    from maxwell.node.http.gateway_link import GatewayLink

_PATH: Final = "/v1/cluster/tunnels"
_PART_BYTES: Final = 128 << 10
_POLL_S: Final = 2.0
"""A read without data is answered after this time, which shows that both nodes are alive."""
REQUEST_TIMEOUT_S: Final = 5.0
RETRY_S: Final = 0.25
SILENCE_S_MAX: Final = 20.0
"""A tunnel breaks after this long without a message, if the cluster has lost its other end."""
OUTAGE_S_MAX: Final = 600.0
"""Otherwise it waits this long for NATS or for a slow client, because the reply is paid for."""


class Tunnels:
    """The tunnels from and to this node."""

    def __init__(self, member: Member) -> None:
        self._member = member
        self._exits: dict[str, _Exit] = {}
        self._closing: dict[asyncio.Task[None], float] = {}
        """The tasks that tell peers of closed tunnels, and when each began."""
        self.peer_routes: Final = [
            Route(f"{_PATH}/{{id}}/{{part:int}}", self._write, methods=["PUT"]),
            Route(f"{_PATH}/{{id}}/{{part:int}}", self._read, methods=["POST"]),
            Route(f"{_PATH}/{{id}}", self._close, methods=["DELETE"]),
        ]

    def offer(self, link: GatewayLink, peer: str) -> str:
        """Returns the ID by which a peer can use a link to this node's gateway."""
        id_ = secrets.token_hex(16)
        self._exits[id_] = _Exit(link, _Peer(self._member, peer))
        return id_

    def link_to(self, node: str, id_: str) -> GatewayLink:
        """Returns the link that a peer has offered."""
        return _Entrance(self._member, node, f"{_PATH}/{id_}", self._closing)

    def close_abandoned(self) -> None:
        """Closes the tunnels whose peers are gone, or whose clients read nothing."""
        for id_ in [id_ for id_, one in self._exits.items() if one.peer.is_lost]:
            self._exits.pop(id_).close()

    @property
    def is_delivering(self) -> bool:
        """Whether a peer awaits a reply, or the news that a tunnel is closed."""
        now_s = self._member.clock.monotonic_s()
        if any(now_s - began_s < _POLL_S for began_s in self._closing.values()):
            return True
        exits = self._exits.values()
        return any(one.written and one.peer.silent_s < STALL_TIMEOUT_S for one in exits)

    def _use(self, request: Request) -> _Exit:
        if (found := self._exits.get(request.path_params["id"])) is None:
            raise NodeError("the tunnel is closed")
        found.peer.on_heard()
        return found

    async def _write(self, request: Request) -> Response:
        data = self._member.env.decrypt_message(await request.body())
        await self._use(request).write(request.path_params["part"], data)
        return Response()

    async def _read(self, request: Request) -> Response:
        data = await within(_POLL_S, self._use(request).read(request.path_params["part"]))
        if data is None:
            return Response(status_code=HTTPStatus.NO_CONTENT.value)
        return Response(self._member.env.encrypt_message(data))

    async def _close(self, request: Request) -> Response:
        if (found := self._exits.pop(request.path_params["id"], None)) is not None:
            found.close()
        return Response()


class _Peer:
    """The node at the other end of a tunnel."""

    def __init__(self, member: Member, name: str) -> None:
        self._member = member
        self._name = name
        self.on_heard()

    def on_heard(self) -> None:
        self._heard_s = self._member.clock.monotonic_s()
        self._heard_epoch = self._epoch

    @property
    def silent_s(self) -> float:
        return self._member.clock.monotonic_s() - self._heard_s

    @property
    def is_lost(self) -> bool:
        """Whether to stop waiting for it."""
        is_up = self._epoch is not None and self._epoch == self._heard_epoch
        return self.silent_s > (OUTAGE_S_MAX if is_up else SILENCE_S_MAX)

    @property
    def _epoch(self) -> int | None:
        row = self._member.reconciler.nodes.get(self._name)
        return row.epoch if row is not None and row.is_up else None


class _Exit:
    """The end of a tunnel at the gateway's node. Parts are numbered from 1."""

    def __init__(self, link: GatewayLink, peer: _Peer) -> None:
        self.peer: Final = peer
        self.written = 0  # The number of the last part passed to the gateway.
        self._link = link
        self._read = 0  # The number of the last part taken from the gateway.
        self._last_read = b""  # That part, in case the peer asks for it again.
        self._is_closed = False
        self._readable = asyncio.Event()
        self._writing, self._reading = asyncio.Lock(), asyncio.Lock()

    async def write(self, part: int, data: bytes) -> None:
        async with self._writing:
            if part <= self.written:
                return
            self.written = part
            with suppress(OSError):  # The reader gets the gateway's early answer, or the end.
                await (self._link.connect(data) if part == 1 else self._link.send(data))
            self._readable.set()
            if self._is_closed:
                self._link.abort()

    async def read(self, part: int) -> bytes:
        await self._readable.wait()
        async with self._reading:
            if part > self._read:
                try:
                    self._last_read = await self._link.receive()
                except OSError:
                    self._last_read = b""
                self._read = part
            return self._last_read

    def close(self) -> None:
        self._is_closed = True
        self._link.abort()
        self._readable.set()


class _Entrance:
    """The `GatewayLink` at the client's node."""

    def __init__(
        self, member: Member, node: str, path: str, closing: dict[asyncio.Task[None], float]
    ) -> None:
        self._member = member
        self._node = node
        self._path = path
        self._peer = _Peer(member, node)
        self._closing = closing
        self._head = b""
        self._written = self._read = 0
        self._is_closed = False

    async def connect(self, head: bytes) -> None:
        self._head = head  # It goes with the first part of the body.

    async def send(self, data: bytes) -> None:
        data = self._head + data
        self._head = b""
        for start in range(0, len(data), _PART_BYTES):
            self._written += 1
            await self._exchange("PUT", self._written, data[start : start + _PART_BYTES])

    async def receive(self) -> bytes:
        self._read += 1
        return await self._exchange("POST", self._read, b"")

    def abort(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            task = asyncio.create_task(self._close())
            self._closing[task] = self._member.clock.monotonic_s()
            task.add_done_callback(self._closing.pop)

    async def _close(self) -> None:
        relay = self._member.relay
        while not self._peer.is_lost:  # After that, the peer closes the tunnel itself.
            with suppress(MaxwellError):
                await relay.request(self._node, "DELETE", self._path, timeout_s=_POLL_S)
                return
            await asyncio.sleep(_POLL_S)

    async def _exchange(self, method: str, part: int, data: bytes) -> bytes:
        env = self._member.env
        while not self._is_closed:
            try:
                body = data and env.encrypt_message(data)
                response = await self._member.relay.request(
                    self._node, method, f"{self._path}/{part}", body, timeout_s=REQUEST_TIMEOUT_S
                )
                self._peer.on_heard()
                if response.status == HTTPStatus.OK:
                    return response.body and env.decrypt_message(response.body)
            except MaxwellError as error:
                if error.code != "MX2031" or self._peer.is_lost:
                    self.abort()
                else:
                    await asyncio.sleep(RETRY_S)
        raise ConnectionError
