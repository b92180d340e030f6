"""The relay delivers a peer's response unchanged."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from maxwell.cluster.transport import relay
from maxwell.cluster.transport.connection import connect
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.errors import MaxwellError
from maxwell.node.http.responses import json_response
from support.program import HANG_S


def test_slow_response_keeps_its_status(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "STREAM_AFTER_S", 0)  # Force streaming.

    async def app(scope, receive, send) -> None:
        for _ in range(100):
            await asyncio.sleep(0)  # Yield to other tasks.
        await json_response("late")(scope, receive, send)

    async def fetch(url: str) -> tuple[int, bytes]:
        one, two = await connect(url, "one"), await connect(url, "two")
        try:
            await relay.Relay(two).serve("two", app)
            # nats-py sends PING ahead of buffered commands, so only a second round trip proves
            # that the server has the subscription.
            await two.flush()
            await two.flush()
            head, chunks = await relay.Relay(one).stream("two", "/v1/node")
            return head.status, b"".join([chunk async for chunk in chunks])
        finally:
            for client in (one, two):
                await client.close()

    with LocalServer(tmp_path / "nats") as server:
        assert asyncio.run(fetch(server.url)) == (200, b'"late"')


def test_peer_waits_for_a_stalled_reader_until_it_leaves(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "PING_INTERVAL_S", 0.01)
    monkeypatch.setattr(relay, "ACK_TIMEOUT_S", 2 * HANG_S)  # Only a ping can end the response.

    async def check(url: str) -> None:
        ended = asyncio.Event()

        async def app(scope, receive, send) -> None:
            try:
                await send({"type": "http.response.start", "status": 200, "headers": []})
                await send({"type": "http.response.body", "body": b"head", "more_body": True})
                while True:
                    body = await bodies.get()
                    await send({"type": "http.response.body", "body": body, "more_body": True})
            finally:
                ended.set()

        bodies = asyncio.Queue()
        client = await connect(url, "one")
        try:
            pings = await client.subscribe("_INBOX.one.*.ping")
            await relay.Relay(client).serve("one", app)
            _, chunks = await relay.Relay(client).stream("one", "/", may_stall=True)
            assert await anext(chunks) == b"head"
            bodies.put_nowait(b"unread")
            for _ in range(3):
                await pings.next_msg(timeout=HANG_S)
            assert not ended.is_set()
            await pings.unsubscribe()
            await chunks.aclose()
            await asyncio.wait_for(ended.wait(), HANG_S)
        finally:
            await client.close()

    with LocalServer(tmp_path / "nats") as server:
        asyncio.run(check(server.url))


def test_oversized_message_is_not_mistaken_for_a_failed_node(tmp_path: Path) -> None:
    async def check(url: str) -> None:
        client = await connect(url, "one")
        try:
            await relay.Relay(client).serve("one", json_response("x" * (2 << 20)))
            with pytest.raises(MaxwellError, match=r"a request of .* too large"):
                await relay.Relay(client).request("one", "POST", "/", bytes(2 << 20))
            assert len((await relay.Relay(client).request("one", "POST", "/")).body) > 2 << 20
        finally:
            await client.close()

    with LocalServer(tmp_path / "nats") as server:
        asyncio.run(check(server.url))
