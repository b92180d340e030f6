"""The host's listening sockets that lead into a VM or a confined command.

Each listener has a service number: `EXEC_SERVICE`, or a TCP port on the sandbox's loopback. The
job's host process (a VM's runner, or a sandbox's) accepts the connections, so that the work is
billed and paused with the job. It binds the exec socket itself, and receives the published ports
from the engine, which binds them before the job is funded.
"""

from __future__ import annotations

import _socket as socket  # The public module is slow to import.
import errno
import os
from contextlib import suppress
from typing import Final, NamedTuple

EXEC_SERVICE: Final = 0
BACKLOG: Final = 1_024
"""Connections wait here while the job is starting or paused."""
_MESSAGE_BYTES: Final = 2_048
"""Enough for the 253 descriptors that one message can pass."""


class ListenerSpec(NamedTuple):
    """Tells a job's host process where its listeners are. Empty fields mean none."""

    exec_socket: str = ""
    """The path to bind, in a private directory. It exists only once it accepts connections."""
    port_source: str = ""
    """The abstract Unix socket that answers each connection with `send_ports`."""


NO_LISTENERS: Final = ListenerSpec()


def published_text(name: str, port: int, host_port: int) -> str:
    """Tells the user where a job's port is."""
    return f"{name}: port {port} is published at 127.0.0.1:{host_port}"


def open_listeners(spec: ListenerSpec) -> dict[int, int]:
    """Returns the service of each listener, by its non-blocking, close-on-exec descriptor.

    Raises:
        OSError: the exec socket cannot be bound, or the engine has released the ports.
    """
    listeners = _receive_ports(spec.port_source) if spec.port_source else {}
    if spec.exec_socket:
        listeners[_bind_exec_socket(spec.exec_socket)] = EXEC_SERVICE
    return listeners


def send_ports(connection: socket.socket, listeners: dict[int, int]) -> None:
    """Sends listeners, given as a service for each descriptor, to `open_listeners`."""
    from array import array

    rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, array("i", listeners))
    connection.sendmsg([array("i", listeners.values())], [rights], socket.MSG_NOSIGNAL)


def _receive_ports(name: str) -> dict[int, int]:
    source = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    try:
        source.connect(f"\0{name}")
        data, rights, _, _ = source.recvmsg(_MESSAGE_BYTES, _MESSAGE_BYTES, socket.MSG_CMSG_CLOEXEC)
    finally:
        source.close()
    if not rights or len(rights[0][2]) != len(data):
        raise OSError(errno.EMFILE, "failed to receive the published ports")
    return dict(zip(memoryview(rights[0][2]).cast("i"), memoryview(data).cast("i"), strict=True))


def _bind_exec_socket(path: str) -> int:
    parent, name = os.path.split(path)
    directory = os.open(parent, os.O_PATH | os.O_DIRECTORY)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
    try:
        draft = f"/proc/self/fd/{directory}/{name}.new"  # An address holds only 107 bytes.
        with suppress(FileNotFoundError):
            os.unlink(draft)
        listener.bind(draft)
        listener.listen(BACKLOG)
        os.rename(draft, path)
        return listener.detach()
    finally:
        listener.close()
        os.close(directory)
