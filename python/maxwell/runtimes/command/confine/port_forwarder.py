"""Forwards the host's published ports to the sandbox's loopback.

This runs as one thread in `network_services`. The sandbox never gets a TCP socket of the
host, which it could reconnect to any address. Instead, its init process supplies sockets of its own
network namespace, and this thread connects them and copies the data.
"""

from __future__ import annotations

import errno
import os
import select
import socket
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.command.confine.relay import Relay, wait_for_events

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

CONNECTIONS_MAX: Final = 256
"""Further connections wait in the listen backlog."""
_SOCKET_REQUEST: Final = 3
"""`CREATE_SOCKET` in `crates/supervisor/src/sandbox`."""
_LOOPBACK: Final = ((socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1"))
"""A server that binds `localhost` may listen on either address."""
_ACCEPT_RETRY_S: Final = 0.1
_DRAIN_IDLE_MS: Final = 5_000
_DRAIN_S_MAX: Final = 30
_STACK_BYTES: Final = 1 << 20


class PortForwarder:
    """Relays the connections to a confined command's published ports.

    Args:
        listeners: the sandbox's port for each listening descriptor.
        ask_init: sends a request and a descriptor to the sandbox's init process.
    """

    def __init__(
        self, listeners: Mapping[int, int], ask_init: Callable[[bytes, int], None]
    ) -> None:
        self._listeners = {fd: (socket.socket(fileno=fd), port) for fd, port in listeners.items()}
        self._ask_init = ask_init
        self._relay = Relay()
        self._connecting: dict[int, tuple[socket.socket, socket.socket, int, int]] = {}
        """The client, the sandbox's socket, the port and the index into `_LOOPBACK`."""
        self._exit_reader, self._exit_writer = os.pipe()
        threading.stack_size(_STACK_BYTES)
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def drain(self) -> None:
        """Waits until the clients have the data that the command sent before it exited."""
        os.write(self._exit_writer, b"x")
        self._thread.join(_DRAIN_S_MAX)

    def _run(self) -> None:
        relay = self._relay
        while self._exit_reader not in (ready := wait_for_events(self._poll_events())):
            relay.serve(ready)
            for descriptor in ready & self._connecting.keys():
                self._finish_connecting(descriptor)
            for descriptor in ready & self._listeners.keys():
                self._accept(*self._listeners[descriptor])
        for listener, _ in self._listeners.values():
            listener.close()
        for descriptor in wait_for_events(dict.fromkeys(self._connecting, select.POLLOUT), 0):
            self._finish_connecting(descriptor)
        while relay.has_replies and (ready := wait_for_events(relay.poll_events(), _DRAIN_IDLE_MS)):
            relay.serve(ready)

    def _poll_events(self) -> dict[int, int]:
        events = self._relay.poll_events() | dict.fromkeys(self._connecting, select.POLLOUT)
        if self._relay.count + len(self._connecting) < CONNECTIONS_MAX:
            events |= dict.fromkeys(self._listeners, select.POLLIN)
        return events | {self._exit_reader: select.POLLIN}

    def _accept(self, listener: socket.socket, port: int) -> None:
        try:
            client = listener.accept()[0]
        except OSError:  # Usually out of descriptors, and the listener stays readable.
            time.sleep(_ACCEPT_RETRY_S)
        else:
            self._connect(client, port, 0)

    def _connect(self, client: socket.socket, port: int, first: int) -> None:
        """Starts to connect to the first usable address from `first`, or drops the client."""
        for index, (family, host) in enumerate(_LOOPBACK[first:], first):
            with suppress(OSError):
                server = sandbox_socket(family, self._ask_init)
                if server.connect_ex((host, port)) in {0, errno.EINPROGRESS}:
                    self._connecting[server.fileno()] = client, server, port, index
                    return
                server.close()
        client.close()

    def _finish_connecting(self, descriptor: int) -> None:
        client, server, port, index = self._connecting.pop(descriptor)
        with suppress(OSError):
            if has_connected(server):
                for connection in (client, server):
                    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                self._relay.add(client, server)
                return
        server.close()
        self._connect(client, port, index + 1)


def sandbox_socket(family: int, ask_init: Callable[[bytes, int], None]) -> socket.socket:
    """Returns an unconnected socket in the sandbox's network namespace."""
    own, remote = socket.socketpair()
    with own:
        with remote:
            ask_init(bytes([_SOCKET_REQUEST, family]), remote.fileno())
        descriptors = socket.recv_fds(own, 1, 1)[1]
    if not descriptors:
        raise ConnectionRefusedError
    server = socket.socket(family, socket.SOCK_STREAM, 0, descriptors[0])
    server.setblocking(False)
    return server


def has_connected(attempt: socket.socket) -> bool:
    """Returns whether a finished attempt reached a server, which may have closed it since."""
    if error := attempt.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
        return error in {errno.ECONNRESET, errno.EPIPE}
    # Without a server, a socket connects to itself if Linux picks the same port as its source.
    return attempt.getpeername() != attempt.getsockname()
