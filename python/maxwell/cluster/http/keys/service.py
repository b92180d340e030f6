"""Sends each call of a model key to the gateway of the node that holds the key's grant.

One gateway thus sees all calls of a key, which it needs to recognize conversations and loops. No
funds are set aside for other nodes. While a grant moves, its calls wait here, unsent.

A key is its `KeyTerms`, encrypted with the issuing node's secret. Every node publishes its secret,
so that any node can `open` the key, and then `route` the call through a tunnel to the holder.
"""

from __future__ import annotations

import asyncio
from base64 import b64decode, b64encode
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace
from starlette.responses import Response
from starlette.routing import Route

from maxwell.cluster.core.outdated_peers import check_not_outdated
from maxwell.cluster.http.keys.tunnel import REQUEST_TIMEOUT_S, RETRY_S, Tunnels
from maxwell.errors import GrantError, MaxwellError, NodeError
from maxwell.node.http.key_cipher import new_key, open_key
from maxwell.node.http.key_service import CallRoute, invalid_key_error
from maxwell.node.rpc.messages import Done, ForwardCalls, KeyTerms, SetOpenReplies
from maxwell.records.api import models as api
from maxwell.util.ticks import until_tick_s

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from starlette.requests import Request

    from maxwell.cluster.core.state_schema import NodeRow
    from maxwell.cluster.http.account_home_lookup import HomeNodes
    from maxwell.cluster.member import Member
    from maxwell.node.http.engine_client import EngineClient
    from maxwell.node.http.key_service import LocalKeys

CALL_WAIT_S: Final = 60.0
"""How long a call waits for its grant to have a holder. This covers a takeover."""
_ISSUE_WAIT_S: Final = 10.0
_ADOPTION_WAIT_S: Final = 5.0
"""How long a refusal waits for the takeover of a removed node, which may have had no ledger."""
_POLL_S: Final = 0.5
_ISSUE_PATH: Final = "/v1/cluster/model-keys"
_CALL_PATH: Final = "/v1/cluster/model-keys/calls"

_STORE_TIMEOUT_S: Final = 2.0


class ClusterKeys:
    """Implements `ClusterKeyService`. Call `attach` first."""

    _local: LocalKeys

    def __init__(self, member: Member, engine: EngineClient, homes: HomeNodes) -> None:
        self._member = member
        self._engine = engine
        self._homes = homes
        self._secrets = SharedSecrets(member)
        self._tunnels = Tunnels(member)
        self._attached = asyncio.Event()
        self._has_forwarded = False
        self._is_stopping = False
        self._open_replies: frozenset[str] | None = None  # As last told to the engine.
        self.peer_routes: Final = [
            Route(_ISSUE_PATH, self._serve_issue, methods=["POST"]),
            Route(_CALL_PATH, self._serve_call, methods=["POST"]),
            *self._tunnels.peer_routes,
        ]

    def attach(self, local: LocalKeys) -> None:
        self._local = local
        self._secrets.publish(local.secret)
        self._attached.set()

    async def run(self) -> None:
        """Follows the nodes' tokens, and closes abandoned tunnels."""
        await self._attached.wait()
        while True:
            self._secrets.publish(self._local.secret)
            self._secrets.load()
            self._tunnels.close_abandoned()
            if self._member.reconciler.metrics.adopted or self._open_replies:
                await self._report_open_replies()
            await asyncio.sleep(until_tick_s(_POLL_S))

    async def _report_open_replies(self) -> None:
        if (keys := self._local.links.open_keys()) != self._open_replies:
            with suppress(MaxwellError):  # The engine has stopped.
                await self._engine.request(SetOpenReplies(keys), Done)
                self._open_replies = keys

    async def drain(self) -> None:
        while self._tunnels.is_delivering:  # noqa: ASYNC110 - only a shutdown polls
            await asyncio.sleep(RETRY_S)

    def open(self, key: str) -> KeyTerms:
        terms = open_key(key, [self._local.secret, *self._secrets.load()])
        if terms is not None:
            return terms
        if not self._has_lease:  # It may have missed a new secret.
            raise NodeError(
                "cannot check the key while this node is out of contact with the cluster",
                code="MX2030",
            )
        raise invalid_key_error()

    async def issue(self, terms: KeyTerms) -> api.GrantEnv:
        return await self._at_holder(terms, partial(self._issue_at, terms), _ISSUE_WAIT_S)

    async def route(self, key: str, terms: KeyTerms) -> CallRoute:
        return await self._at_holder(terms, partial(self._route_to, key, terms), CALL_WAIT_S)

    async def check(self, terms: KeyTerms) -> None:
        with suppress(NodeError):
            await self._at_holder(terms, partial(self._issue_at, terms), 0)

    @property
    def _has_lease(self) -> bool:
        return self._member.reconciler.has_lease(self._member.now_ms())

    async def _at_holder[T](
        self, terms: KeyTerms, use: Callable[[str], Awaitable[T]], wait_s: float
    ) -> T:
        """Calls `use` with the node that holds a grant, and again while the grant moves.

        A node that is stopping or cut off fails at once, so that the client can try another.
        """
        member = self._member
        began_s = member.clock.monotonic_s()
        is_refusal_final = False  # A refusal counts only if it recurs once no grant is moving.
        while True:
            node = ""
            try:
                node = await self._homes.of_token(terms.grant)
                return await use(node)
            except MaxwellError as error:
                if error.code == GrantError.default_code:
                    if is_refusal_final:
                        raise
                    if is_refusal_final := await self._can_refuse(terms, node, began_s):
                        continue
                    failure = _moving_error()
                elif error.code == "MX2030" or (node != member.name and _is_node_fault(error)):
                    failure, is_refusal_final = error, False
                else:
                    raise
            if self._is_stopping or self._engine.awaits_delivery.is_set():
                raise failure
            if not self._has_lease or member.clock.monotonic_s() >= began_s + wait_s:
                raise failure
            await asyncio.sleep(RETRY_S)

    async def _can_refuse(self, terms: KeyTerms, node: str, began_s: float) -> bool:
        """Returns False if `node` may merely not know a grant that is moving, or out of reach."""
        reconciler = self._member.reconciler
        removed = (row.name for row in reconciler.nodes.values() if row.is_removed)
        awaits_adopter = any(reconciler.holder_of(name) == name for name in removed)
        if awaits_adopter and self._member.clock.monotonic_s() < began_s + _ADOPTION_WAIT_S:
            return False
        if not await self._homes.are_settled():
            return False
        return not await self._homes.may_be_away(terms.grant, node)

    async def _issue_at(self, terms: KeyTerms, node: str) -> api.GrantEnv:
        await self._share_secret()
        if node == self._member.name:
            return await self._local.issue(terms)
        key = new_key(terms, self._local.secret)
        return await self._ask(node, _ISSUE_PATH, (terms, key), api.GrantEnv)

    async def _serve_issue(self, request: Request) -> Response:
        terms, key = self._decode(await request.body(), tuple[KeyTerms, str])
        await self._share_secret()
        return Response(self._encode(await self._local.issue(terms, key)))

    async def _share_secret(self) -> None:
        self._secrets.publish(self._local.secret)
        await self._secrets.await_stored()

    async def _route_to(self, key: str, terms: KeyTerms, node: str) -> CallRoute:
        if node == self._member.name:
            if self._member.reconciler.holder_of(node) != node and self._has_lease:
                raise _moving_error()  # Its copy of the grant is outdated.
            return await self._local.route(key, terms)
        await self._announce_forwarding()
        call = key, self._member.name
        tunnel, gateway_key = await self._ask(node, _CALL_PATH, call, tuple[str, str])
        return CallRoute(self._tunnels.link_to(node, tunnel), gateway_key)

    async def _announce_forwarding(self) -> None:
        """Has a shutdown wait for forwarded calls, or raises MX2000 if it has begun."""
        if self._has_forwarded and not self._engine.awaits_delivery.is_set():
            return
        try:
            await self._engine.request(ForwardCalls(), Done)
        except MaxwellError:
            self._is_stopping = True
            raise
        self._has_forwarded = True

    async def _serve_call(self, request: Request) -> Response:
        key, peer = self._decode(await request.body(), tuple[str, str])
        route = await self._route_to(key, self.open(key), self._member.name)
        return Response(self._encode((self._tunnels.offer(route.link, peer), route.gateway_key)))

    async def _ask[T](self, node: str, path: str, message: object, kind: type[T]) -> T:
        check_not_outdated(self._member.reconciler.membership.ring, node)
        response = await self._member.relay.request(
            node, "POST", path, self._encode(message), timeout_s=REQUEST_TIMEOUT_S
        )
        return self._decode(response.body, kind)

    def _encode(self, message: object) -> bytes:
        return self._member.env.encrypt_message(msgspec.msgpack.encode(message))

    def _decode[T](self, data: bytes, kind: type[T]) -> T:
        return msgspec.msgpack.decode(self._member.env.decrypt_message(data), type=kind)


def _is_node_fault(error: MaxwellError) -> bool:
    """Returns whether a holder is stopping, full or unreachable, so that another may take over."""
    return error.code in ("MX2000", "MX2007", "MX2031")


def _moving_error() -> NodeError:
    return NodeError(
        "cannot check the grant while a node joins or leaves the cluster",
        code="MX2030",
        hint="try again in a few seconds",
    )


class SharedSecrets:
    """Publishes this node's secret, and reads those of its peers."""

    def __init__(self, member: Member) -> None:
        self._member, self._reconciler = member, member.reconciler
        self._known: dict[str, tuple[str, bytes]] = {}
        """Each peer's secret, as published and decrypted, by the ID of its state directory."""

    def publish(self, secret: bytes) -> None:
        """Updates this node's row after a change of its token or of the cluster's key file."""
        reconciler, text = self._reconciler, ""
        if self._decrypt(reconciler.metrics.key_secret) == secret:
            return
        with suppress(NodeError):  # Without the key file, it can only withdraw the old secret.
            text = b64encode(self._member.env.encrypt_message(secret)).decode()
        if text != reconciler.metrics.key_secret:
            reconciler.metrics = replace(reconciler.metrics, key_secret=text)
            reconciler.request_heartbeat()
            self._member.rows.wake()

    async def await_stored(self) -> None:
        """Waits briefly for the cluster to have this node's secret."""
        reconciler = self._reconciler

        def is_stored() -> bool:
            row = reconciler.nodes.get(reconciler.name)
            return row is not None and row.key_secret == reconciler.metrics.key_secret

        await self._member.rows.wait_until(is_stored, timeout_s=_STORE_TIMEOUT_S)

    def load(self) -> list[bytes]:
        """Returns the current secrets of the other nodes, including those that are gone."""
        # A renamed node leaves a row behind, whose secret it may have replaced since.
        latest = {row.id: row for row in sorted(self._reconciler.nodes.values(), key=self._recency)}
        latest.pop(self._reconciler.metrics.id, None)
        for id_, row in latest.items():
            text, secret = self._known.get(id_, ("", b""))
            if not secret or text != row.key_secret:
                self._known[id_] = row.key_secret, self._decrypt(row.key_secret)
        return [secret for id_ in latest if (secret := self._known[id_][1])]

    def _recency(self, row: NodeRow) -> tuple[bool, bool, int]:
        return row.is_up, not row.is_removed, self._reconciler.membership.revisions.get(row.name, 0)

    def _decrypt(self, text: str) -> bytes:
        try:
            return self._member.env.decrypt_message(b64decode(text)) if text else b""
        except NodeError:
            return b""
