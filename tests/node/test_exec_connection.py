"""The agent's `exec` role and the host's end of its connection, joined by a socket pair."""

from __future__ import annotations

import asyncio
import functools
import os
import random
import signal
import socket
import subprocess
from collections.abc import AsyncGenerator, Callable, Coroutine
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path
from typing import Any

import pytest

from maxwell.errors import ConfigError, NodeError
from maxwell.node.http import exec_slots, job_exec
from maxwell.node.http.exec_connection import ExecConnection, encode_command
from maxwell.records.api.exec_models import ExecEvent, ExecInput, ExecRequest
from maxwell.runtimes.vm.protocol import EXITED, STDERR, STDOUT, WINDOW_BYTES, Kind, encode
from maxwell.runtimes.vm.spec import AGENT_PATH
from support.program import HANG_S, await_true, is_running

SUCCESS = encode(Kind.EXITED, 0, EXITED.pack(0, 0, False))


def in_loop(test: Callable[..., Coroutine[None, None, None]]) -> Callable[..., None]:
    @functools.wraps(test)
    def run(**arguments: object) -> None:
        asyncio.run(asyncio.wait_for(test(**arguments), HANG_S))

    return run


def start_agent() -> tuple[socket.socket, subprocess.Popen[bytes]]:
    """Starts the agent with ignored signals, which a command must not inherit."""
    ours, theirs = socket.socketpair()
    with theirs:
        argv = ["sh", "-c", "trap '' INT HUP TERM; exec \"$0\" exec", AGENT_PATH]
        return ours, subprocess.Popen(argv, stdin=theirs)


@asynccontextmanager
async def running(command: str | list[str], **fields: Any) -> AsyncGenerator[ExecConnection]:
    words = ["sh", "-c", command] if isinstance(command, str) else command
    frames = encode_command(ExecRequest(command=words, **fields))
    ours, agent = start_agent()
    connection = ExecConnection(*await asyncio.open_unix_connection(sock=ours), frames)
    try:
        yield connection
    finally:
        connection.close()
        await asyncio.to_thread(agent.wait, HANG_S)


async def finish(connection: ExecConnection) -> tuple[int | None, bytes, bytes]:
    streams = {STDOUT: bytearray(), STDERR: bytearray()}
    while output := await connection.read():
        streams[output[0]] += output[1]
    return connection.exit_code, bytes(streams[STDOUT]), bytes(streams[STDERR])


async def read_until(connection: ExecConnection, text: bytes) -> bytes:
    seen = b""
    while text not in seen:
        output = await connection.read()
        assert output, seen
        seen += output[1]
    return seen


@pytest.mark.parametrize(
    ("command", "fields", "code", "stdout", "stderr"),
    [
        ("echo a; echo b >&2; exit 7", {}, 7, b"a\n", b"b\n"),
        ("kill -9 $$", {}, 137, b"", b""),
        ("kill -40 $$", {}, 168, b"", b""),
        ("ls /proc/$$/fd; true", {}, 0, b"0\n1\n2\n", b""),
        (["printenv", "A", "PWD"], {"env": {"A": "b=c"}, "cwd": "/usr"}, 0, b"b=c\n/usr\n", b""),
        (["/missing"], {}, 127, b"", b'cannot run "/missing": No such file'),
        (["true"], {"env": {"PATH": "/missing"}}, 127, b"", b'cannot run "true"'),
        (["/etc/passwd"], {}, 126, b"", b"Permission denied"),
        (["true"], {"cwd": "/missing"}, 126, b"", b'directory "/missing"'),
        ("stty size; echo $TERM >&2", {"tty": True, "size": (3, 9)}, 0, b"3 9\r\nxterm\r\n", b""),
        ("exec <&- >&- 2>&-; sleep 0.05; echo a >/dev/tty", {"tty": True}, 0, b"a\r\n", b""),
    ],
)
@in_loop
async def test_result(
    command: str | list[str], fields: dict[str, Any], code: int, stdout: bytes, stderr: bytes
) -> None:
    async with running(command, **fields) as connection:
        result = await finish(connection)
    assert result[:2] == (code, stdout)
    assert stderr in result[2]


@in_loop
async def test_unread_output_slows_the_input_and_nothing_is_lost() -> None:
    data = random.Random(1).randbytes(16 << 20)
    async with running(["cat"]) as connection:
        writing = asyncio.create_task(connection.write(data))
        await asyncio.wait([writing], timeout=0.3)
        assert not writing.done()
        writing.add_done_callback(lambda _: connection.close_stdin())
        assert await finish(connection) == (0, data, b"")


@pytest.mark.parametrize("program", ["sleep 1000", "yes"])
@in_loop
async def test_full_streams_do_not_delay_a_signal(program: str) -> None:
    async with running(program.split()) as connection:
        writing = asyncio.create_task(connection.write(bytes(8 * WINDOW_BYTES)))
        await asyncio.wait([writing], timeout=0.1)
        connection.signal(signal.SIGINT)
        assert (await finish(connection))[0] == 130
        await writing


@in_loop
async def test_writer_learns_that_the_command_closed_its_input() -> None:
    async with running("exec sleep 1000 <&-") as connection:
        await connection.write(bytes(8 * WINDOW_BYTES))
        assert not connection.is_stdin_open


@in_loop
async def test_background_process_survives_and_can_write(tmp_path: Path) -> None:
    script = "(until [ -e go ]; do echo x; done; head -c 9999999 /dev/zero && touch wrote) &"
    async with running(f"{script} echo started >&2", cwd=str(tmp_path)) as connection:
        result = await finish(connection)
        (tmp_path / "go").touch()
    assert result[::2] == (0, b"started\n")
    assert (tmp_path / "wrote").exists()


@pytest.mark.parametrize(
    ("script", "tty"),
    [
        ("timeout 1000 sh -c 'echo $$; exec yes'; true", False),
        pytest.param("trap '' TERM; echo $$; cat && touch complete", False, marks=pytest.mark.slow),
        pytest.param(
            "set -m; sh -c 'echo $$; exec sleep 1000'; true", True, marks=pytest.mark.slow
        ),
    ],
)
@in_loop
async def test_disconnect_ends_the_command(script: str, tty: bool, tmp_path: Path) -> None:
    async with running(script, tty=tty, cwd=str(tmp_path)) as connection:
        pid = int((await read_until(connection, b"\n")).split()[0])
    await_true("the command has ended", lambda: not is_running(pid))
    assert not (tmp_path / "complete").exists()


@in_loop
async def test_command_that_exits_cleanly_at_the_end_of_its_job_is_an_error() -> None:
    script = "trap 'echo saved; exit 0' TERM; echo $PPID $$; while :; do sleep 0.02; done"
    async with running(script) as connection:
        for pid in (await read_until(connection, b"\n")).split():
            os.kill(int(pid), signal.SIGTERM)
        await read_until(connection, b"saved")
        with pytest.raises(NodeError, match="its job is ending"):
            await finish(connection)


@in_loop
async def test_terminal_has_job_control_and_a_size() -> None:
    env = {"PS1": "ready>", "HISTFILE": ""}
    async with running(["bash", "--norc"], tty=True, env=env) as connection:
        await read_until(connection, b"ready>")
        await connection.write(b"sh -c 'echo $((6*7)); read a; stty size; exec sleep 1000'\n")
        await read_until(connection, b"42")
        connection.resize(31, 99)
        await connection.write(b"\n")
        await read_until(connection, b"31 99")
        await connection.write(b"\x1a")
        assert b"Stopped" in await read_until(connection, b"ready>")


@in_loop
async def test_end_of_input_reaches_a_terminal_inside_a_line() -> None:
    async with running(["wc", "-c"], tty=True) as connection:
        await connection.write(b"abc")
        connection.close_stdin()
        code, stdout, _ = await finish(connection)
        assert (code, stdout.replace(b"abc", b"")) == (0, b"3\r\n")


@in_loop
async def test_events_have_heartbeats_and_whole_characters(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job_exec, "HEARTBEAT_S", 0.01)
    async with running(r"printf 'a\303'; read a; printf '\251\303'") as connection:
        session = job_exec.ExecSession(connection, ExecRequest(command=[], stdin=True), b"")
        events: list[ExecEvent] = []
        async for event in session.events():
            events.append(event)
            if events[-2:] == [ExecEvent(stdout="a"), ExecEvent()]:
                await session.apply(ExecInput(input="\n"))
    assert "".join(event.stdout for event in events) == "aé\ufffd"
    assert (len(events[0].id), events[-1].exit_code) == (32, 0)


@pytest.mark.parametrize(
    "fields",
    [
        {"command": []},
        {"command": ["a\0"]},
        {"command": ["a" * (128 << 10)]},
        {"command": ["a" * 100_000] * 11},
        {"command": ["a"] * 70_000},
        {"command": ["a"], "env": {"A=": ""}},
        {"command": ["a"], "cwd": "\0"},
    ],
)
def test_impossible_command_is_rejected(fields: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        encode_command(ExecRequest(**fields))


async def receive(data: bytes) -> int | None:
    ours, theirs = socket.socketpair()
    with theirs:
        theirs.sendall(data)
    with closing(ExecConnection(*await asyncio.open_unix_connection(sock=ours), b"")) as connection:
        return (await finish(connection))[0]


@in_loop
async def test_invalid_or_missing_frames_are_never_a_success() -> None:
    assert await receive(SUCCESS) == 0
    invalid = [
        encode(Kind.DATA, 0, b"a"),
        encode(Kind.DATA, STDOUT),
        encode(Kind.CREDIT, 0, b"\1\0\0\0"),
        encode(Kind.CREDIT, 0, bytes(4)),
        encode(Kind.EXITED, 0, EXITED.pack(256, 0, False)),
        encode(Kind.READY),
        encode(Kind.RESET) * 2,
        b"\xff" * 4,
    ]
    for data in [frame + SUCCESS for frame in invalid] + [SUCCESS[:n] for n in range(len(SUCCESS))]:
        with pytest.raises(NodeError):
            await receive(data)


@in_loop
async def test_small_frames_are_merged_and_do_not_starve_other_requests() -> None:
    ours, theirs = socket.socketpair()
    _, writer = await asyncio.open_unix_connection(sock=ours)
    reader = asyncio.StreamReader()
    reader.feed_data(encode(Kind.DATA, STDOUT, b"a") * 20_000 + SUCCESS)
    with theirs, closing(ExecConnection(reader, writer, b"")) as connection:
        sizes: list[int] = []
        while output := await connection.read():
            sizes.append(len(output[1]))
    assert sum(sizes) == 20_000
    assert 10 < len(sizes) < 100


@in_loop
async def test_tenants_cannot_take_the_owners_slots() -> None:
    slots, pool = exec_slots.ExecSlots(), exec_slots.STREAMS._replace(per_grant=1, per_node=2)
    await slots.acquire(pool, exec_slots.Occupant("first", 1, "a", True))
    with pytest.raises(NodeError, match="1 per grant"):
        await slots.acquire(pool, exec_slots.Occupant("second", 2, "a", True))
    await slots.acquire(pool, exec_slots.Occupant("third", 3, "b", True))
    with pytest.raises(NodeError, match="2 per node"):
        await slots.acquire(pool, exec_slots.Occupant("fourth", 4, "c", True))
    await slots.acquire(pool, exec_slots.Occupant("owners", 5, "", False))


@in_loop
async def test_earlier_agent_is_recognized_by_its_answer_to_the_probe() -> None:
    ours, theirs = socket.socketpair()
    frames = encode_command(ExecRequest(command=["true"], detach=True))
    with theirs:
        theirs.sendall(encode(Kind.DATA, STDERR, b'maxwell: cannot run "": No such file\n'))
        connection = ExecConnection(*await asyncio.open_unix_connection(sock=ours), frames)
        with closing(connection), pytest.raises(ConfigError, match="earlier release"):
            await connection.read()


def random_frames(rng: random.Random, kinds: list[Kind]) -> bytes:
    data = bytearray()
    for _ in range(rng.randint(1, 6)):
        size = rng.choice([0, 1, 4, 4, EXITED.size, 300])
        payload = rng.choice([bytes(size), rng.randbytes(size)])
        data += encode(rng.choice(kinds), rng.choice([0, 0, 1, 2, rng.getrandbits(32)]), payload)
    if rng.random() < 0.3:
        data[rng.randrange(len(data))] = rng.getrandbits(8)
    return bytes(data)


@in_loop
async def test_fuzzed_frames_from_the_agent(caplog: pytest.LogCaptureFixture) -> None:
    rng, kinds = random.Random(2), [Kind.DATA, Kind.CREDIT, Kind.RESET, Kind.EXITED] * 9 + [*Kind]
    for _ in range(1_000):
        with suppress(NodeError, ConfigError):
            assert await receive(random_frames(rng, kinds) + SUCCESS) in range(256)
    assert "ExecConnection" not in caplog.text  # No task ended with an exception.


def test_fuzzed_frames_from_the_host() -> None:
    rng, kinds = random.Random(3), [Kind.DATA, Kind.EOF, Kind.RESIZE, Kind.SIGNAL]
    for index in range(100):
        if index % 2:
            data = encode_command(ExecRequest(command=["cat"], tty=index % 4 == 1))
            data += random_frames(rng, kinds)
        else:
            data = encode(Kind.ARGUMENT, 0, b"true")
            data += random_frames(rng, [Kind.ARGUMENT, Kind.VARIABLE, Kind.START] * 3 + kinds)
        ours, agent = start_agent()
        with ours:
            ours.sendall(data)
        assert agent.wait(HANG_S) in {0, 1}, data
