"""The relay of a confined command's connections, on real sockets."""

import socket
from contextlib import ExitStack, suppress

import pytest

from maxwell.runtimes.command.confine.port_forwarder import PortForwarder
from maxwell.runtimes.command.confine.relay import Relay, wait_for_events
from support.program import HANG_S


def settle(relay):
    while ready := wait_for_events(relay.poll_events(), 0):
        relay.serve(ready)


@pytest.fixture(params=[1, -1], ids=["client leaves", "server leaves"])
def relayed(request):
    (client, near), (far, server) = socket.socketpair(), socket.socketpair()
    with client, near, far, server:
        relay = Relay()
        relay.add(near, far)
        yield relay, *(client, server)[:: request.param]


def test_blocked_writer_fails_when_its_peer_leaves(relayed):
    relay, leaving, staying = relayed
    for end in (leaving, staying):
        with suppress(BlockingIOError):
            while end.send(bytes(1 << 16), socket.MSG_DONTWAIT):
                settle(relay)
    leaving.close()
    settle(relay)
    with pytest.raises(ConnectionError):
        staying.send(b"x", socket.MSG_DONTWAIT)
    assert relay.count == 0


def test_last_message_of_a_peer_that_left_is_delivered(relayed):
    relay, leaving, staying = relayed
    leaving.sendall(b"too large")
    leaving.close()
    staying.sendall(b"upload")
    settle(relay)
    assert (staying.recv(99), relay.count) == (b"too large", 0)


def test_socket_that_connects_to_itself_is_not_a_server():
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        own = stack.enter_context(socket.socket())
        own.bind(("127.0.0.1", 0))  # Linux can pick the server's port as the source.

        def init(request, descriptor):
            with socket.fromfd(descriptor, socket.AF_UNIX, socket.SOCK_STREAM) as reply:
                if request[1] == socket.AF_INET:
                    socket.send_fds(reply, [b"l"], [own.fileno()])

        client = stack.enter_context(socket.create_connection(listener.getsockname(), HANG_S))
        client.sendall(b"request")
        stack.callback(PortForwarder({listener.detach(): own.getsockname()[1]}, init).drain)
        with suppress(ConnectionResetError):
            assert client.recv(99) == b""
