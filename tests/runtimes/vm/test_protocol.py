"""Feeds well-formed, malformed and random agent frames to the host's parser and session."""

import contextlib
import os
import random
import re
import socket
import struct
from pathlib import Path
from types import SimpleNamespace

import pytest

from maxwell.errors import VmError
from maxwell.runtimes.vm import protocol
from maxwell.runtimes.vm import session as session_module
from maxwell.runtimes.vm.inbound import EXECS_MAX, PUBLISHED_MAX, Inbound
from maxwell.runtimes.vm.protocol import (
    FIRST_INBOUND,
    WINDOW_BYTES,
    Frame,
    FrameDecoder,
    Kind,
    encode,
    printable,
)
from maxwell.runtimes.vm.services import CONNECTIONS_MAX
from maxwell.runtimes.vm.session import Session, SessionState
from maxwell.runtimes.vm.spec import GuestCommand, Services, Share
from maxwell.runtimes.vm.streams import Endpoint, Streams
from maxwell.runtimes.vm.timeout import ActiveTimeout

GUEST_KINDS = [kind for kind in Kind if not Kind.WAKE <= kind <= Kind.USER]
RUNNING = encode(Kind.READY, protocol.VERSION) + encode(Kind.STARTED)


class StalledOutput(Endpoint):
    def __init__(self, *_):
        pass

    def write(self, data):
        raise BlockingIOError


def listen(stack, client_count):
    """Returns the descriptor of a listener, and the clients in its backlog."""
    listener = stack.enter_context(socket.socket(socket.AF_UNIX))
    listener.bind("")
    listener.listen(client_count)
    listener.setblocking(False)
    clients = [stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(client_count)]
    for client in clients:
        client.connect(listener.getsockname())
    return listener.fileno(), clients


@pytest.fixture
def guest(tmp_path, monkeypatch):
    """Returns a function that plays bytes from a guest into a new session."""
    monkeypatch.setattr(session_module, "StandardInput", StalledOutput)
    monkeypatch.setattr(session_module, "StandardOutput", StalledOutput)
    (tmp_path / "work").mkdir()
    command = GuestCommand(
        argv=("true",), environ={}, cwd="/work", memory_max_bytes=1 << 20, gateway_port=40_001
    )
    spec = SimpleNamespace(
        services=Services(),
        shares=(Share(host=str(tmp_path / "work"), guest="/work"),),
        machine=SimpleNamespace(memory_mib=1, disk_bytes=0),
    )

    def play(data, *, has_clients=False, added_port=0):
        host, agent = socket.socketpair()
        console, console_writer = socket.socketpair()
        with host, agent, console, console_writer, contextlib.ExitStack() as stack:
            listeners = {listen(stack, 1)[0]: service for service in (0, 80) if has_clients}
            process = SimpleNamespace(console_fd=console.fileno())
            monitor = SimpleNamespace(process=process, connect=lambda timeout: host)
            session = Session(monitor, spec, command, SessionState(), listeners)
            try:
                session.channel.wake(ActiveTimeout(1, "start"))
                session.start()
                session.inbound.accept(listeners)
                for start in range(0, len(data), 32_768):
                    agent.sendall(data[start : start + 32_768])
                    if added_port:
                        session.add_gateway_port(added_port)
                    session.poll(0)
                    session.poll(0)
            finally:
                session.transfer.close()
                for number in session.inbound.numbers:
                    session._streams.endpoints[number].close()
        return session

    return play


@pytest.mark.parametrize(("kinds", "added"), [([Kind.RESET, Kind.EOF], (80,)), ([Kind.EOF], ())])
def test_gateway_port_is_added_only_if_the_guest_has_no_server_there(guest, kinds, added):
    answer = b"".join(encode(kind, FIRST_INBOUND + 2) for kind in kinds)
    assert guest(RUNNING + answer, added_port=80).state.added_gateway_ports == added


def test_rust_agent_uses_the_same_frame_numbers():
    source = (Path(__file__).parents[3] / "crates/agent/src/frame.rs").read_text()
    numbers = {name: int(n) for name, n in re.findall(r"const (\w+): u8 = (\d+);", source)}
    assert numbers == {kind.name: kind.value for kind in Kind}
    assert f"const VERSION: u32 = {protocol.VERSION};" in source


def test_frames_are_decoded_at_any_chunk_size():
    frames = [
        Frame(Kind.DATA, 1, b"abc"),
        Frame(Kind.EOF, 2**32 - 1, b""),
        Frame(Kind.OPEN, 16, b"P\0"),
    ]
    data = b"".join(encode(*frame) for frame in frames)
    for size in range(1, len(data) + 1):
        decoder = FrameDecoder()
        chunks = (data[start : start + size] for start in range(0, len(data), size))
        assert [frame for chunk in chunks for frame in decoder.feed(chunk)] == frames


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"\xff\xff\xff\xff", "exceeds the limit"),
        (b"\2\0\0\0\1\0", "has no header"),
        (encode(Kind.WAKE), "unknown frame kind 16"),
        (encode(Kind.CREDIT, 1, b"x"), "CREDIT frame has a payload of 1 bytes"),
        (encode(Kind.READY, 99), "version 99"),
        (encode(Kind.DATA, 1, b"x"), "unexpected DATA frame"),
        (RUNNING + encode(Kind.STARTED), "unexpected STARTED frame"),
        (RUNNING + encode(Kind.QUIESCED), "unexpected QUIESCED frame"),
        (RUNNING + encode(Kind.OPEN, 1, b"\0\0"), "stream 1 is already open"),
        (RUNNING + encode(Kind.OPEN, FIRST_INBOUND, b"\0\0"), "reserved for the host"),
        (RUNNING + encode(Kind.CONNECT, FIRST_INBOUND, b"\0\0"), "unknown frame kind 25"),
        (RUNNING + encode(Kind.CREDIT, 1, b"\1\0\0\0"), "stream 1 exceeded its window"),
        (RUNNING + encode(Kind.DATA, 1, bytes(WINDOW_BYTES // 4)) * 5, "exceeded its window"),
        (RUNNING + encode(Kind.EXITED, 0, protocol.EXITED.pack(256, 0, 0)), "exit status 256"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_protocol_violation_is_a_named_error(guest, data, reason):
    with pytest.raises(VmError, match=reason) as raised:
        guest(data)
    assert raised.value.code == "MX2100"


def test_exit_status_is_reported(guest):
    session = guest(RUNNING + encode(Kind.EXITED, 0, protocol.EXITED.pack(-9, 2, True)))
    result = session.state.exit
    assert (result.status, result.orphan_count, result.is_out_of_memory) == (-9, 2, True)


def test_number_of_connections_is_bounded(guest):
    opens = b"".join(encode(Kind.OPEN, 16 + n, b"P\0") for n in range(4 * CONNECTIONS_MAX))
    assert 256 < len(guest(RUNNING + opens).snapshot().streams) <= CONNECTIONS_MAX


def test_exec_and_published_ports_have_separate_limits():
    sent = []
    streams = Streams(lambda *frame: None)
    state = SessionState(accepts_inbound=True, inbound_count=2**30 - 10)  # The numbers wrap.
    with contextlib.ExitStack() as stack:
        port, exec_socket = (listen(stack, limit + 1)[0] for limit in (PUBLISHED_MAX, EXECS_MAX))
        inbound = Inbound({port: 80, exec_socket: 0}, streams, state, lambda *x: sent.append(x))
        for listener in [port] * 300 + [exec_socket] * 400:
            inbound.accept({listener})
        assert [frame[2] for frame in sent] == [b"P\0"] * PUBLISHED_MAX + [b"\0\0"] * EXECS_MAX
        assert inbound.descriptors() == []
        for _, number, _ in sent:
            assert FIRST_INBOUND <= number < 2**32
            streams.receive(Frame(Kind.RESET, number, b""))
            streams.receive(Frame(Kind.EOF, number, b""))
        streams.serve((), (), may_read=True)
        assert inbound.descriptors() == [port, exec_socket]


def test_agent_of_a_released_checkpoint_is_never_asked_to_connect():
    sent = []
    streams = Streams(lambda kind, *_: sent.append(kind))
    with contextlib.ExitStack() as stack:
        listener, (client,) = listen(stack, 1)
        Inbound({listener: 0}, streams, SessionState(), streams._send).accept({listener})
        ready = {endpoint.fd for endpoint in streams.endpoints.values()}
        for _ in range(20):
            streams.serve(ready, ready, may_read=True)
            client.sendall(bytes(32_768))
        message, exited = FrameDecoder().feed(client.recv(4_096))
        assert b"a release without exec" in message.payload
        assert protocol.EXITED.unpack(exited.payload)[0] == 126
    for _ in range(2):
        streams.serve(ready, ready, may_read=True)
    assert (streams.states, sent) == ({}, [Kind.EOF])


def random_frame(rng):
    kind = rng.choice([*GUEST_KINDS, *[Kind.DATA, Kind.OPEN] * 6])
    inbound = range(FIRST_INBOUND + 2, FIRST_INBOUND + 5)
    argument = rng.choice([0, 1, 2, 3, 3, 3, 16, 17, *inbound, rng.randrange(16, 2**32)])
    sizes = {Kind.CREDIT: 4, Kind.OPEN: 2, Kind.EXITED: protocol.EXITED.size}
    is_variable = kind in {Kind.DATA, Kind.DATAGRAM, Kind.FILES_FAILED}
    size = rng.randrange(200) if is_variable else sizes.get(kind, 0)
    payload = bytes(rng.choice([0, 0, 0, 1, 2, 255, rng.randrange(256)]) for _ in range(size))
    frame = bytearray(struct.pack("<IBI", 5 + size, kind, argument) + payload)
    if rng.random() < 0.03:
        frame[rng.randrange(len(frame))] = rng.randrange(256)
    return frame


@pytest.mark.parametrize("count", [600, pytest.param(100_000, marks=pytest.mark.slow)])
def test_random_frames_raise_only_vm_errors_and_leak_nothing(guest, tmp_path, count):
    descriptors = len(os.listdir("/proc/self/fd"))
    survivors = 0
    for seed in range(count):
        rng = random.Random(seed)
        data = b"".join(random_frame(rng) for _ in range(rng.randrange(1, 12)))
        with contextlib.suppress(VmError):
            guest(RUNNING + data, has_clients=True)
            survivors += 1
    assert 0 < survivors < count
    assert os.listdir(tmp_path) == ["work"]
    assert len(os.listdir("/proc/self/fd")) <= descriptors


def test_guest_text_loses_its_control_characters():
    assert printable(b"a\x1b[2J\r\nb\xff" + b"c" * 10_000, 12) == "a [2J b\ufffdcccc"
