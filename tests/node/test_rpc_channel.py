"""The RPC channel delivers messages intact and in order, whatever their size."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from maxwell.config import parse_fleet
from maxwell.node.rpc import channel
from maxwell.node.rpc.channel import RpcChannel
from maxwell.node.rpc.messages import EngineMessage, RpcRequest, Submit


@pytest.mark.parametrize("stdin", ["input.txt", b"a\xff"])
def test_process_config_round_trips(tmp_path: Path, stdin: str | bytes) -> None:
    (tmp_path / "input.txt").write_text("line\n")
    keys = {"name": "a", "module": "a.wasm", "stdin": stdin, "dirs": {"/work": str(tmp_path)}}
    submit = Submit("id", parse_fleet({"process": [keys]}, tmp_path).processes)
    ours, theirs = socket.socketpair()
    child, engine = RpcChannel(ours, EngineMessage), RpcChannel(theirs, RpcRequest)
    child.put(RpcRequest(1, submit))
    child.flush()
    assert engine.read() == [RpcRequest(1, submit)]
    child.close()
    assert engine.read() == []
    assert not engine.is_open
    engine.close()


def test_messages_that_can_wait_keep_their_order() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        engine, child = RpcChannel(ours, int, holds=True), RpcChannel(theirs, int)
        engine.put(1, can_wait=True)
        assert not engine.has_urgent
        engine.put(2)
        assert engine.has_urgent
        engine.release()
        engine.flush()
        assert (child.read(), engine.has_urgent) == ([1, 2], False)


def test_large_responses_delay_requests_instead_of_closing_the_channel() -> None:
    ours, theirs = socket.socketpair()
    with ours, theirs:
        engine, child = RpcChannel(ours, int, holds=True), RpcChannel(theirs, bytes)
        child.put(65 << 20)
        child.put(1)
        child.flush()
        turns: list[int] = []
        sizes: list[int] = []
        turn = 0
        while engine.is_open and (not turn or engine.needs_poll):
            for size in engine.take():
                turns.append(turn)
                engine.put(bytes(size))
            engine.release()
            engine.flush()
            sizes += map(len, child.read())
            turn += 1
        assert sizes + list(map(len, child.read())) == [65 << 20, 1]
        assert turns[0] < turns[1]


def test_oversized_message_is_refused_and_logged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(channel, "FRAME_BYTES_MAX", 100)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        engine, child = RpcChannel(ours, str), RpcChannel(theirs, str)
        assert (engine.put("x" * 100), engine.put("next")) == (False, True)
        engine.flush()
        assert (child.read(), child.is_open) == (["next"], True)
    assert "102 bytes" in caplog.text
