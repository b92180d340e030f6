"""A process configuration with directories and stdin passes over the RPC channel intact."""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from maxwell.config import parse_fleet
from maxwell.daemon.rpc.channel import RpcChannel
from maxwell.daemon.rpc.messages import EngineMessage, RpcRequest, Submit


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
