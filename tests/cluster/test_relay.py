"""The relay delivers a peer's response unchanged."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from maxwell.cluster.transport import relay
from maxwell.cluster.transport.connection import connect
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.daemon.http.responses import json_response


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
