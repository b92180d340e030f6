"""Tests the synchronous and asyncio clients against the API process and a fake engine."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import threading
from collections.abc import Callable
from pathlib import Path
from subprocess import PIPE

import pytest

import maxwell
from maxwell.client.aio import AsyncNode
from maxwell.client.sync import SyncNode
from maxwell.errors import ConfigError, InsufficientEnergy, MaxwellError, NodeError
from maxwell.node.rpc import messages
from maxwell.records.api import models as api
from maxwell.records.api.node_address import find_node
from maxwell.records.log_files import STDERR
from support.node.fake_engine import TOKEN, ApiFixture


def in_background(do: Callable[[], object]) -> threading.Thread:
    """Runs a function in a background thread."""
    thread = threading.Thread(target=do, daemon=True)
    thread.start()
    return thread


def last(served: ApiFixture, kind: type) -> messages.Operation:
    return next(verb for verb in reversed(served.engine.requests) if isinstance(verb, kind))


def test_sync_job_lifecycle(served: ApiFixture) -> None:
    with maxwell.connect_sync(served.path) as node:
        process = node.submit("agent.wasm", funds="5 J", args=["--task", "7"], bid=1.5)
        assert process.name == "agent"
        (config,) = last(served, messages.Submit).processes
        assert (config.module, config.args) == ("agent.wasm", ("--task", "7"))
        assert (config.funds_uj, config.bid_ppm) == (5_000_000, 1_500_000)
        assert last(served, messages.Submit).folder == os.getcwd()
        assert process.info().state == "running"
        assert process.fund("2 J").balance_credits == 7_000_000
        assert process.bid(1.25).bid_ppm == 1_250_000
        assert process.why() == "agent lives\n"
        served.engine.write("agent", b"one\ntw")
        served.engine.write("agent", b"bad\r\n", STDERR)
        assert process.returncode is None
        lines = process.logs()
        # A partial line is buffered independently of the other stream.
        assert [next(lines), next(lines)] == ["one", "bad"]
        served.engine.write("agent", b"o\nend")
        served.engine.end("agent", exit_code=3)
        assert list(lines) == ["two", "end"]
        ending = process.wait()
        assert (ending.outcome, ending.exit_code, process.returncode) == ("finished", 3, 3)


def test_async_job_lifecycle(served: ApiFixture) -> None:
    async def use() -> None:
        async with maxwell.connect(served.path) as node:
            process = await node.submit("agent.wasm", funds="5 J", urgency=0.7)
            assert last(served, messages.Submit).processes[0].urgency_millis == 700
            assert (await process.fund("2 J")).balance_credits == 7_000_000
            assert (await process.bid(urgency=0.5)).name == "agent"
            assert await process.why() == "agent lives\n"
            served.engine.write("agent", b"one\n")
            read: list[str] = []
            async for line in process.logs():
                if not read:
                    served.engine.write("agent", b"two")
                    served.engine.end("agent", outcome="bankrupt")
                read.append(line)
            assert read == ["one", "two"]
            assert (await process.wait()).outcome == "bankrupt"
            assert process.returncode == 120
            assert [p.name for p in await node.processes(ended=True)] == ["agent"]
            assert await node.processes() == []
            with pytest.raises(NodeError) as refused:
                await node.process("nobody").kill()
            assert refused.value.code == "MX2002"

    asyncio.run(use())


def test_concurrent_waits_are_not_limited_by_pool(served: ApiFixture) -> None:
    """Concurrent waits are not limited by the default connection pool size."""
    count = 150

    async def use() -> None:
        async with maxwell.connect(served.path) as node:
            names = [f"p{number}" for number in range(count)]
            for name in names:
                served.engine.add(name)
            waiting = [asyncio.create_task(node.process(name).wait()) for name in names]
            assert len(await node.processes()) == count
            for name in names:
                served.engine.end(name)
            assert [ending.name for ending in await asyncio.gather(*waiting)] == names

    asyncio.run(use())


def test_command_inherits_cwd_and_environment(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    from maxwell.client.submission import submission

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TASK", "7\x1b[1m")
    os.environb[b"ODD"] = b"\xff"
    try:
        work = submission(["python", "x.py"], {"args": ["-v"]})
    finally:
        del os.environb[b"ODD"]
    assert work.process is not None
    assert work.process["command"] == ["python", "x.py", "-v"]
    env = work.process["env"]
    assert isinstance(env, dict)
    assert env["TASK"] == "7\x1b[1m"
    assert "ODD" not in env  # JSON cannot encode non-UTF-8 values.
    assert work.folder == str(tmp_path)
    assert submission("x.wasm", {}).process == {"module": "x.wasm", "args": []}
    with pytest.raises(ConfigError):
        submission([], {})


def test_communicate_writes_stdin_and_collects_output(served: ApiFixture) -> None:
    sent = b"x" * 200_000

    def answer() -> None:
        while not any(
            isinstance(v, messages.WriteStdin) and v.is_last for v in served.engine.requests
        ):
            served.client().get("/v1/node")
        served.engine.write("cat", b"out")
        served.engine.write("cat", b"err", STDERR)
        served.engine.end("cat")

    with maxwell.connect_sync(served.path) as node:
        process = node.submit("cat.wasm", stdin=PIPE)
        assert last(served, messages.Submit).attach
        helper = in_background(answer)
        assert process.communicate(sent) == (b"out", b"err")
        helper.join()
    pieces = [verb.data for verb in served.engine.requests if isinstance(verb, messages.WriteStdin)]
    assert b"".join(pieces) == sent

    async def use() -> None:
        served.engine.requests.clear()
        async with maxwell.connect(served.path) as node:
            process = await node.submit("cat.wasm", name="cat", stdin=PIPE)
            in_background(answer)
            assert await process.communicate(sent) == (b"out", b"err")

    served.engine.processes.clear()
    asyncio.run(use())


def test_error_responses_raise_typed_exceptions(served: ApiFixture, tmp_path: Path) -> None:
    with maxwell.connect_sync(served.path) as node:
        node.submit("a.wasm", name="a")
        with pytest.raises(InsufficientEnergy) as broke:
            node.process("a").fund("2 kJ")
        assert broke.value.code == "MX1301"
        with pytest.raises(ConfigError) as mistaken:
            node.process("a").fund("5")
        assert mistaken.value.code == "MX1005"
        assert mistaken.value.hint == 'write "5 J"'
        with pytest.raises(NodeError) as taken:
            node.submit("a.wasm", name="a")
        assert taken.value.code == "MX2005"
        (tmp_path / "fleet.toml").write_text('[[process]]\nname = "a"\nfunds = "5"\nmodul = "x"\n')
        with pytest.raises(ConfigError) as several:
            node.submit_fleet(tmp_path / "fleet.toml")
        assert several.value.more
        # The connection remains usable after error responses.
        assert node.info().processes == 1


def test_accounts_are_opened_listed_and_funded(served: ApiFixture) -> None:
    with maxwell.connect_sync(served.path) as node:
        assert node.open_account("alice", share="20 %").share_ppm == 200_000
        assert node.fund_account("alice", "2 J").balance_credits == 2_000_000
        assert [account.name for account in node.accounts()] == ["default", "alice"]


def test_event_stream_yields_changes_and_samples(served: ApiFixture) -> None:
    with maxwell.connect_sync(served.path) as node:
        stop = threading.Event()

        def happen() -> None:
            while not any(isinstance(v, messages.SetSampling) for v in served.engine.requests):
                served.client().get("/v1/node")
            served.engine.add("a")
            served.engine.end("a")
            sample = api.Sample(node=served.engine.node(), processes=[])
            served.engine.do(lambda: served.engine.link.put(messages.Sampled(sample)))
            stop.wait(60)

        in_background(happen)
        events = node.events(samples=True)
        received = [next(events) for _ in range(3)]
        stop.set()
        events.close()
        assert [e.change for e in received if isinstance(e, api.Change)] == ["submitted", "ended"]
        assert isinstance(received[2], api.Sample)


def test_tcp_connection_requires_token(served: ApiFixture) -> None:
    url = f"http://127.0.0.1:{served.port}"
    for wrong in ("", "?token=guess"):
        with maxwell.connect_sync(url + wrong) as node, pytest.raises(NodeError) as refused:
            node.info()
        assert refused.value.code == "MX2004"
    with maxwell.connect_sync(f"{url}/?token={TOKEN}") as node:
        assert node.info().cells == 2
    with maxwell.connect_sync(url, token=TOKEN) as node:
        assert node.info().cells == 2

    async def use() -> None:
        async with maxwell.connect(url, token=TOKEN) as node:
            assert (await node.info()).cells == 2

    asyncio.run(use())


def test_unreachable_node_error_has_hint(tmp_path: Path) -> None:
    async def ask() -> None:
        async with maxwell.connect(tmp_path) as node:
            await node.info()

    for attempt in (lambda: maxwell.connect_sync(tmp_path).info(), lambda: asyncio.run(ask())):
        with pytest.raises(NodeError) as missing:
            attempt()
        assert missing.value.code == "MX2001"
        assert "maxwell up" in str(missing.value.hint)


def test_node_address_resolution(tmp_path: Path) -> None:
    socket_file = tmp_path / "other"
    listening = socket.socket(socket.AF_UNIX)
    listening.bind(str(socket_file))
    listening.close()
    assert find_node(socket_file, {}).socket == str(socket_file)
    assert find_node(tmp_path, {}).socket == str(tmp_path / "node.sock")
    assert find_node(None, {"MAXWELL_NODE": str(tmp_path)}).socket == str(tmp_path / "node.sock")
    home = {"XDG_STATE_HOME": str(tmp_path)}
    assert find_node(None, home).socket == str(tmp_path / "maxwell/node/node.sock")
    address = find_node("http://[::1]:8080/?token=a", {"MAXWELL_TOKEN": "b"})
    assert (address.host, address.port, address.token, address.netloc) == (
        "::1",
        8080,
        "a",
        "[::1]:8080",
    )
    assert find_node("http://localhost", {"MAXWELL_TOKEN": "b"}).token == "b"
    for wrong in ("https://x:0", "http://", "http://x:port", "unix:///x"):
        with pytest.raises(ConfigError):
            find_node(wrong, {})
    with pytest.raises(ConfigError):
        find_node("/" + "x" * 200, {})


@pytest.mark.parametrize("variable", ["HOME", "XDG_STATE_HOME"])
def test_no_node_runs_where_the_default_socket_path_is_too_long(variable, tmp_path) -> None:
    address = find_node(None, {variable: str(tmp_path / ("x" * 110))})

    async def ask() -> None:
        async with AsyncNode(address) as node:
            await node.grants()

    for request in (SyncNode(address).grants, lambda: asyncio.run(ask())):
        with pytest.raises(NodeError) as caught:
            request()
        assert caught.value.code == "MX2001"
        assert "too long" in caught.value.hint


def test_closed_connection_is_reopened(served: ApiFixture) -> None:
    """The API process may have restarted since the client's last request."""
    with SyncNode(find_node(served.path)) as node:
        node.info()
        (connection,) = node._transport._idle
        assert connection.sock is not None
        connection.sock.shutdown(socket.SHUT_RDWR)
        assert node.info().cells == 2


def test_submit_retry_reuses_idempotency_key(tmp_path: Path) -> None:
    """A stub server drops the first response; the retry has the same idempotency key."""
    listening = socket.socket(socket.AF_UNIX)
    listening.bind(str(tmp_path / "node.sock"))
    listening.listen()
    bodies: list[bytes] = []

    def serve() -> None:
        for answer in (
            b"",
            b'HTTP/1.1 201 Created\r\ncontent-length: 19\r\n\r\n{"processes":["a"]}',
        ):
            connection = listening.accept()[0]
            request = b""
            while not request.endswith(b"}"):
                request += connection.recv(1 << 16)
            bodies.append(request.split(b"\r\n\r\n")[1])
            connection.sendall(answer)
            connection.close()

    async def submit() -> None:
        async with maxwell.connect(tmp_path) as node:
            assert (await node.submit("a.wasm")).name == "a"

    with listening:
        in_background(serve)
        with maxwell.connect_sync(tmp_path) as node:
            assert node.submit("a.wasm").name == "a"
        in_background(serve)
        asyncio.run(submit())
    assert bodies[0] == bodies[1] != bodies[2] == bodies[3]
    assert b'"id":"' in bodies[0]


def test_version_mismatch_is_reported(tmp_path: Path) -> None:
    """A stub server responds like a daemon with a different API schema."""
    listening = socket.socket(socket.AF_UNIX)
    listening.bind(str(tmp_path / "node.sock"))
    listening.listen()
    refusal = b'{"code":"MX1004","message":"unknown field","hint":"look it up"}'

    def serve() -> None:
        for status, body in ((b"200 OK", b'{"new":1}'), (b"400 Bad Request", refusal)) * 2:
            connection = listening.accept()[0]
            connection.recv(1 << 16)
            head = b"HTTP/1.1 %s\r\nserver: maxwell/99.1\r\ncontent-length: %d\r\n\r\n"
            connection.sendall(head % (status, len(body)) + body)
            connection.close()

    async def ask() -> None:
        async with maxwell.connect(tmp_path) as node:
            await node.info()

    def ask_sync() -> None:
        with maxwell.connect_sync(tmp_path) as node:
            node.info()

    with listening:
        in_background(serve)
        for attempt in (ask_sync, ask_sync, lambda: asyncio.run(ask()), lambda: asyncio.run(ask())):
            with pytest.raises(MaxwellError) as strange:
                attempt()
            assert "Maxwell 99.1" in str(strange.value.hint)


def test_signal_exit_code_follows_shell_convention() -> None:
    from maxwell.client.requests import returncode
    from support.node.fake_engine import process

    ended = process("c", 1, kind="command", outcome="finished", exit_code=-signal.SIGTERM)
    assert returncode(ended) == 143
    assert returncode(process("c", 1)) is None
