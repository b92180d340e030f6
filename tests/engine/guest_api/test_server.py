"""Tests the server's request handling and the bid rules, without running commands."""

from __future__ import annotations

import json
import random
import select
import socket
from contextlib import ExitStack, closing, suppress
from types import SimpleNamespace

import pytest

from maxwell.engine.core.process_state import ProcessBid
from maxwell.engine.core.temp_dirs import WorkDir
from maxwell.engine.subsystems.guest_api import server as server_module
from maxwell.engine.subsystems.guest_api.bids import GuestBids
from maxwell.engine.subsystems.guest_api.listener import GuestListener
from maxwell.engine.subsystems.guest_api.messages import ApiError, SetBid
from maxwell.engine.subsystems.guest_api.routes import Router
from maxwell.engine.subsystems.guest_api.server import GuestServer

BODIES = {
    "bid": {"urgency": 0.5},
    "report": {"results": ["7 0.5"]},
    "believe": {"reward": "r", "probabilities": [0.5, 0.5]},
    "infer": {"model": "m", "input": "AAA=", "order": 1},
    "deliver": {"order": 1, "accumulators": "AAAAAAAAAAA="},
}


class AcceptingRouter(Router):
    """Responds to every valid request with 1 MiB, which exceeds a socket's buffer."""

    padding = "x" * (1 << 20)

    def start(self, entry, request):
        yield
        return {"padding": self.padding}

    def require_models(self, entry):
        pass


class Harness:
    def __init__(self, stack):
        self._stack = stack
        self.epoll = stack.enter_context(select.epoll())
        self.router = AcceptingRouter(None)
        self.server = stack.enter_context(closing(GuestServer(self.epoll, (), self.router)))

    def connect(self, owner="job"):
        client, stream = socket.socketpair()
        self.server.attach(stream, owner)
        return self._stack.enter_context(client)

    def poll(self):
        for _ in range(3):
            for descriptor, _ in self.epoll.poll(0):
                self.server.on_ready(descriptor)
            self.server.resume()


@pytest.fixture
def harness():
    with ExitStack() as stack:
        yield Harness(stack)


def post(path, headers=""):
    body = json.dumps(BODIES[path])
    head = f"POST /v1/{path} HTTP/1.1\r\nHost: x\r\n{headers}Content-Length: {len(body)}"
    return f"{head}\r\n\r\n{body}".encode()


def test_mutated_requests_get_a_response_or_a_closed_connection(harness):
    harness.router.padding = ""
    rng, statuses = random.Random(30), set()
    pieces = [b"", b"\r\n", b"\xff", b"\0", b"9" * 30, b"-", b'"', b"\\ud800", b"[", b"1e999", b"0"]
    for _ in range(1_000):
        message = bytearray(post(rng.choice(list(BODIES))))
        for _ in range(rng.randrange(3)):
            at = rng.randrange(len(message))
            message[at : at + rng.randrange(3)] = rng.choice([*pieces, rng.randbytes(1)])
        with harness.connect() as client:
            cut = rng.randrange(len(message))
            with suppress(ConnectionError):
                client.sendall(message[:cut])
                harness.poll()
                client.sendall(message[cut:])
                client.shutdown(socket.SHUT_WR)
            harness.poll()
            if response := client.recv(1 << 16, socket.MSG_DONTWAIT):
                statuses.add(int(response.split()[1]))
                json.loads(response.partition(b"\r\n\r\n")[2])
    assert statuses == {200, 400, 404, 405}
    assert harness.epoll.poll(0) == []


def test_unread_response_blocks_only_the_same_jobs_inference_calls(harness):
    clients = [harness.connect(owner) for owner in ("slow", "slow", "other")]
    for client in clients:
        client.sendall(post("infer"))
        harness.poll()
    assert [client.recv(12)[-3:] for client in clients] == [b"200", b"429", b"200"]
    rest = b""
    while part := clients[0].recv(1 << 20):
        rest += part
        harness.poll()
    assert json.loads(rest.partition(b"\r\n\r\n")[2]) == {"padding": harness.router.padding}


def test_client_that_expects_100_continue_is_told_to_send(harness):
    client = harness.connect()
    client.sendall(post("bid", "Expect: 100-continue\r\n").partition(b"{")[0])
    harness.poll()
    assert client.recv(100, socket.MSG_DONTWAIT) == b"HTTP/1.1 100 Continue\r\n\r\n"


def test_full_server_closes_a_connection_of_the_job_with_the_most(harness, monkeypatch):
    monkeypatch.setattr(server_module, "CONNECTIONS_MAX", 4)
    modest, oldest, *_ = [harness.connect(owner) for owner in ("modest", *["greedy"] * 3)]
    assert b" 429 " in harness.connect("greedy").recv(100)
    late = harness.connect("late")
    assert oldest.recv(100, socket.MSG_DONTWAIT) == b""
    for client in (modest, late):
        client.sendall(post("bid"))
        harness.poll()
        assert b" 200 " in client.recv(100)


def test_oldest_unfinished_inference_body_is_dropped_when_buffers_are_full(harness, monkeypatch):
    monkeypatch.setattr(server_module, "INFERENCE_BUFFER_BYTES_MAX", 60)
    harness.router.padding = ""
    clients = [harness.connect(owner) for owner in ("stalled", "other")]
    for client in clients:
        client.sendall(post("deliver")[:-1])
        harness.poll()
    clients[1].sendall(b"}")
    harness.poll()
    assert [client.recv(12, socket.MSG_DONTWAIT)[-3:] for client in clients] == [b"429", b"200"]


def test_socket_avoids_a_directory_whose_path_is_too_long(tmp_path):
    (directory := tmp_path / ("d" * 110)).mkdir()
    with closing(GuestListener(directory, None)) as listener, socket.socket(socket.AF_UNIX) as peer:
        peer.connect(listener.path)


def test_only_the_sockets_of_killed_runs_are_removed(tmp_path_factory, monkeypatch):
    directory = tmp_path_factory.mktemp("s")
    monkeypatch.setattr("tempfile.tempdir", str(directory))
    monkeypatch.chdir(directory)
    # No process has this PID, as if the live run were in another PID namespace.
    with socket.socket(socket.AF_UNIX) as live:
        live.bind("maxwell-99999999-live.sock")
        with socket.socket(socket.AF_UNIX) as killed:
            killed.bind("maxwell-99999999-killed.sock")
        WorkDir().close()
    assert [path.name for path in directory.iterdir()] == ["maxwell-99999999-live.sock"]


class Entry:
    pid = 1

    def __init__(self, bid_ppm):
        self.config = SimpleNamespace(bid_ppm=bid_ppm, urgency_millis=500)
        self.bid = ProcessBid(self.config)


@pytest.mark.parametrize(
    "request_", [SetBid(urgency=1), SetBid(bid_ppm=9_000_000)], ids=["urgency", "fixed"]
)
def test_guest_bid_cannot_override_an_owner_or_thermal_pause(request_):
    sent, minimum_ppm = [], 1_000_000
    engine = SimpleNamespace(send=lambda _, message: sent.append(message["bid_ppm"]))
    bids = GuestBids(engine, 1_000_000, lambda: minimum_ppm)
    with pytest.raises(ApiError, match="only the owner"):
        bids.set(Entry(1), request_)
    assert sent == []

    bids.set(entry := Entry(2_000_000), request_)
    bids.restore_pauses()
    assert sent == [request_.bid_ppm]
    minimum_ppm = 3_000_000
    bids.restore_pauses()
    with pytest.raises(ApiError, match="only the owner"):
        bids.set(entry, request_)
    assert sent == [request_.bid_ppm, 2_000_000]
