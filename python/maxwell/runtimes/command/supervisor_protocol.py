"""The protocol between Maxwell and a supervisor: length-prefixed MessagePack arrays on a socket.

The methods of `SupervisorChannel` send the requests. A supervisor sends these reports:

    ("group", version, *directories)             the command's cgroups; see `Cgroup`
    ("ready", pid, meter)                        the process exists, and waits for `allow`
    ("started",) or ("failed", errno)            the outcome of the start; a failure is final
    ("output", stream, data)                     a job's stdout (1) or stderr (2)
    ("erased", freed_bytes, held_bytes)          the erasure has changed
    ("used", cpu_ns, memory_bytes, processes, own_cpu_ns)
    ("asleep",)                                  an idle job is not sampled again until `wake`
    ("stopped",)                                 job control has stopped a standalone command
    ("limit", "memory" or "processes", usage)    the supervisor is killing the tree
    ("host_oom",)                                the host lacked memory, and has killed a process
    ("vm", ...)                                  a report of `maxwell.runtimes.vm.runner`
    ("ended", returncode)                        the main process has exited
    ("survivors", count)                         processes of another user could not be killed
    ("gone", returncode, cpu_ns, orphan_count, own_cpu_ns)
"""

from __future__ import annotations

import _socket as socket  # The public module is slow to import.
import os
import sys
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.util.framing import FrameSplitter, frame

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

Message = tuple[object, ...]

CONFINED: Final = "maxwell:confined"
"""A marker in `argv[0]` that runs the command through the sandbox's signal proxy."""
FILES_VARIABLE: Final = "maxwell:files"
"""Carries the files that bubblewrap reads from descriptor 7 on, as comma-separated hex."""
NETWORK_VARIABLE: Final = "maxwell:network"
"""Carries the HTTP proxy's settings."""
LISTENER_VARIABLES: Final = ("maxwell:exec", "maxwell:ports")
"""Carry the fields of the `ListenerSpec`."""
FORK_VARIABLE: Final = "maxwell:fork"
"""Carries the socket of the shared process whose fork replaces the command."""
SANDBOX_VARIABLES: Final = (FILES_VARIABLE, NETWORK_VARIABLE, *LISTENER_VARIABLES, FORK_VARIABLE)
"""The variables of a `CONFINED` command that become its `Sandbox`, and that it never sees."""
PACKET_BYTES_MAX: Final = 64 << 10
"""The size of the largest packet in either direction."""

encode: Final[Callable[[Message], bytes]] = msgspec.msgpack.encode
decode: Final[Callable[[bytes | bytearray], Message]] = msgspec.msgpack.Decoder(Message).decode


class Sandbox(NamedTuple):
    """The settings of a confined command's signal proxy; see `crates/supervisor/src/sandbox`."""

    files: list[bytes]
    exec_socket: bytes | None
    services_argv: tuple[int, bytes]
    """The count and the C strings of the command that runs `network_services`, if any."""
    services_input: bytes
    fork_socket: bytes | None


def send(descriptor: int, *message: object, locks: Sequence[int] = ()) -> None:
    """Writes one message, and passes the descriptors in `locks` with it.

    Raises:
        ConnectionError: the reader has closed the socket.
    """
    data = frame(encode(message))
    if locks:
        rights = b"".join(lock.to_bytes(4, sys.byteorder) for lock in locks)
        borrowed = socket.socket(fileno=descriptor)
        try:
            borrowed.setblocking(True)  # Undoes the effect of `socket.setdefaulttimeout`.
            control = (socket.SOL_SOCKET, socket.SCM_RIGHTS, rights)
            data = data[borrowed.sendmsg([data[:PACKET_BYTES_MAX]], [control]) :]
        finally:
            borrowed.detach()
    for start in range(0, len(data), PACKET_BYTES_MAX):
        os.write(descriptor, data[start : start + PACKET_BYTES_MAX])


class MessageReader:
    """Reads messages from a packet socket.

    Attributes:
        closed: whether the writer has closed the socket.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._frames = FrameSplitter()
        self.closed = False

    def read(self) -> list[Message]:
        """Blocks until a packet arrives and returns its messages."""
        try:
            data = os.read(self._descriptor, PACKET_BYTES_MAX)
        except ConnectionResetError:  # The writer exited with a request unread. Its reports follow.
            data = os.read(self._descriptor, PACKET_BYTES_MAX)
        self.closed = not data
        return [*map(decode, self._frames.feed(data))]
