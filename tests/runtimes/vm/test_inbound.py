"""Connects to the exec socket and the published ports of a real VM, without the engine."""

import os
import socket
import threading
from contextlib import ExitStack, contextmanager, suppress

import pytest

from maxwell.node.http.exec_connection import encode_command
from maxwell.records.api.exec_models import ExecRequest
from maxwell.runtimes.command.job_listeners import BACKLOG, ListenerSpec, send_ports
from maxwell.runtimes.vm.endpoints import Connection
from maxwell.runtimes.vm.inbound import PUBLISHED_MAX
from maxwell.runtimes.vm.protocol import (
    EXITED,
    FIRST_INBOUND,
    WINDOW_BYTES,
    Frame,
    FrameDecoder,
    Kind,
    encode,
)
from maxwell.runtimes.vm.streams import Streams, StreamState
from support.program import HANG_S
from support.supervised_vm import started

IPV4, IPV6, CLOSED = 80, 81, 82
LAST_BYTES = 2 << 20
SERVER = f"""
import _socket as s, select
listeners, clients = [s.socket(), s.socket(s.AF_INET6)], {{}}
for listener, address in zip(listeners, [("127.0.0.1", {IPV4}), ("::1", {IPV6})]):
    listener.bind(address)
    listener.listen(512)
print(flush=True)
while True:
    for ready in select.select([*listeners, *clients], [], [])[0]:
        if ready in listeners:
            clients[s.socket(fileno=ready._accept()[0])] = None
        elif (data := ready.recv(65536)) == b"exit":
            ready.sendall(bytes({LAST_BYTES}))
            raise SystemExit
        elif data == b"flood":
            try:
                while True:
                    ready.sendall(bytes(65536))
            except OSError:
                del clients[ready]
        else:
            ready.sendall(data or b"bye")
            if not data:
                del clients[ready]
                ready.close()
"""
IDENTITY = "echo $(id; pwd; umask; cut -d/ -f2 /proc/self/cgroup) $PATH $HOME"
SCRIPT = f"{IDENTITY}; exec python3 -ISc '{SERVER}'"


class Clients:
    """Provides a VM's listeners as the engine does, and connects to them."""

    def __init__(self, stack, directory):
        self._stack = stack
        self._ports = {
            port: stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=BACKLOG))
            for port in (IPV4, IPV6, CLOSED)
        }
        for listener in self._ports.values():
            listener.setblocking(False)
        source = stack.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
        source.bind("")
        source.listen()
        self._directory = os.open(directory, os.O_PATH)
        stack.callback(os.close, self._directory)
        self.spec = ListenerSpec(str(directory / "exec"), source.getsockname()[1:].decode())
        threading.Thread(target=self._send_ports, args=(source,), daemon=True).start()

    def _send_ports(self, source):
        with source.accept()[0] as runner:
            send_ports(runner, {x.fileno(): port for port, x in self._ports.items()})

    def connect(self, port, data=b""):
        client = socket.create_connection(self._ports[port].getsockname(), HANG_S)
        self._stack.enter_context(client).sendall(data)
        return client

    def start(self, script):
        client = self._stack.enter_context(socket.socket(socket.AF_UNIX))
        client.settimeout(HANG_S)
        client.connect(f"/proc/self/fd/{self._directory}/exec")
        client.sendall(encode_command(ExecRequest(command=["sh", "-c", script], stdin=True)))
        return client

    def run(self, script):
        return result(self.start(script))


@contextmanager
def serving(work, checkpoint=None, **options):
    with ExitStack() as stack:
        clients = Clients(stack, work.parent)
        with started(work, checkpoint, SCRIPT, clients.spec, **options) as vm:
            if checkpoint is None:
                vm.identity = vm.supervisor.process.stdout.readline()
                assert vm.supervisor.process.stdout.readline() == b"\n"
            yield vm, clients


def read_all(client):
    data = bytearray()
    with client, suppress(ConnectionResetError):
        while chunk := client.recv(65_536):
            data += chunk
    return bytes(data)


def result(client):
    """Returns a command's status and output."""
    decoder, frames = FrameDecoder(), []
    with client:
        while not frames or frames[-1].kind != Kind.EXITED:
            data = client.recv(65_536)
            assert data, frames
            frames += decoder.feed(data)
    output = b"".join(frame.payload for frame in frames if frame.kind == Kind.DATA)
    return EXITED.unpack(frames[-1].payload)[0], output


def test_blocked_client_fails_when_the_guests_server_leaves():
    streams = Streams(lambda *_: None)
    client, near = socket.socketpair()
    with client, near:
        near.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4_096)
        streams.add(FIRST_INBOUND, Connection(near), StreamState(pending=bytearray(WINDOW_BYTES)))
        streams.receive(Frame(Kind.RESET, FIRST_INBOUND, b""))
        streams.serve((), (), may_read=True)
        with pytest.raises(ConnectionError):
            client.send(b"x")
        assert client.recv(1) == b"\0"


@pytest.mark.slow
@pytest.mark.usefixtures("vm_environment")
def test_connections_reach_the_guest_and_survive_a_suspension(tmp_path):
    with serving(tmp_path / "work", user="nobody") as (vm, clients):
        assert clients.run(f"{IDENTITY}; echo saved > file") == (0, vm.identity)
        assert read_all(clients.connect(CLOSED, b"lost")) == b""
        for port in (IPV4, IPV6):
            client = clients.connect(port, b"half ")
            client.shutdown(socket.SHUT_WR)
            assert read_all(client) == b"half bye"

        # The server is blocked in a write, with unread input, when this client leaves.
        with clients.connect(IPV4, b"flood") as client, suppress(TimeoutError):
            assert client.recv(1)
            client.settimeout(0.2)
            client.sendall(bytes(16 << 20))

        held = [clients.connect(IPV4, b"a") for _ in range(PUBLISHED_MAX)]
        assert {client.recv(1) for client in held} == {b"a"}
        waiting = clients.connect(IPV4, b"b")
        # The guest can still open connections of its own.
        assert clients.run("maxwell guest status 2>&1; echo ended")[1].endswith(b"ended\n")
        reader, sleeper = map(clients.start, ("echo; head -1", "echo; sleep 600"))
        assert all(client.recv(1, socket.MSG_PEEK) for client in (reader, sleeper))

        vm.suspend(tmp_path / "checkpoint")
        queued = clients.start("echo later >> file")
        vm.supervisor.send_to_runner("resume")
        reader.sendall(encode(Kind.DATA, 0, b"line\n"))
        assert (result(reader), result(queued)) == ((0, b"\nline\n"), (0, b""))
        held.pop().close()
        assert waiting.recv(1) == b"b"

        held[0].sendall(b"exit")
        vm.wait_for("vm", "running")
        assert len(read_all(held[0])) == LAST_BYTES
        sleeper.close()
        # A warning about orphans would come between these reports.
        assert [vm.wait_for("vm")[0] for _ in range(2)] == ["exited", "saved"]
        assert vm.wait_for("gone")[0] == 0
    assert (tmp_path / "work/file").read_text() == "saved\nlater\n"


@pytest.mark.slow
@pytest.mark.usefixtures("vm_environment")
def test_new_runner_has_new_listeners_and_ends_the_lost_commands(tmp_path):
    with serving(tmp_path / "first") as (vm, clients):
        assert clients.start("echo $$ > /tmp/pid; exec yes").recv(1)
        vm.suspend(tmp_path / "checkpoint")
    with serving(tmp_path / "second", tmp_path / "checkpoint") as (vm, clients):
        assert clients.connect(IPV6, b"a").recv(1) == b"a"
        assert clients.run("while kill -0 $(cat /tmp/pid); do sleep 0.1; done")[0] == 0
        assert clients.run(f"mv {tmp_path} {tmp_path}.moved") == (0, b"")
        status, output = clients.run("true")
        assert status == 126
        assert b"first: No such file or directory" in output


@pytest.mark.slow
@pytest.mark.usefixtures("vm_environment")
def test_clients_that_never_read_delay_neither_exec_nor_the_exit(tmp_path):
    with serving(tmp_path / "work") as (vm, clients):
        assert clients.start("yes").recv(1)
        for _ in range(PUBLISHED_MAX):
            client = clients.connect(IPV4)
            client.setblocking(False)
            client.send(bytes(1 << 20))
        assert clients.run("echo ok") == (0, b"ok\n")
        vm.supervisor.send_to_runner("finish")
        assert "had not read all its data" in vm.wait_for("vm", "warning")[0]
        assert vm.wait_for("gone")[0] == -9
