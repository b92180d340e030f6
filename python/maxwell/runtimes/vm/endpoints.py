"""The host's ends of a VM's streams: standard streams, sockets and the file transfer."""

from __future__ import annotations

import os
import select
import socket
import stat
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.errors import VmError
from maxwell.runtimes.vm.protocol import OutputMode
from maxwell.runtimes.vm.streams import Endpoint

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from maxwell.runtimes.vm.files.transfer import FileTransfer

_PTMX: Final = os.makedev(5, 2)
"""The master side of every pseudoterminal. Opening it again creates a new terminal."""


def output_mode(*, has_terminal: bool) -> int:
    """Returns the `OutputMode` flags of this process's standard output and error."""
    if has_terminal:
        return OutputMode.CONTROLLING_TERMINAL | OutputMode.STDERR_IS_STDOUT
    flags = {
        OutputMode.STDOUT_IS_TERMINAL: os.isatty(1),
        OutputMode.STDERR_IS_TERMINAL: os.isatty(2),
        # One stream keeps the order of the two.
        OutputMode.STDERR_IS_STDOUT: os.path.sameopenfile(1, 2),
    }
    return sum(flag for flag, is_set in flags.items() if is_set)


def _detach(descriptor: int) -> None:
    """Closes a standard stream without freeing its number."""
    with open(os.devnull, "r+b") as null:
        os.dup2(null.fileno(), descriptor)


def _reopen_nonblocking(number: int, access: int) -> int:
    """Returns a non-blocking descriptor for a standard stream, or else `number`.

    Other processes share the file description, so its flags must not change.
    """
    status = os.fstat(number)
    if stat.S_ISFIFO(status.st_mode) or (os.isatty(number) and status.st_rdev != _PTMX):
        with suppress(OSError):
            return os.open(f"/proc/self/fd/{number}", access | os.O_NONBLOCK | os.O_NOCTTY)
    return number


class StandardInput(Endpoint):
    """This process's standard input.

    Args:
        skip_bytes: the amount that the guest has already read, if the input was reopened.
    """

    def __init__(self, skip_bytes: int = 0) -> None:
        self.fd = 0
        # Another reader, such as a pager, can take the input between the poll and the read.
        self._descriptor = _reopen_nonblocking(0, os.O_RDONLY)
        self._is_terminal = os.isatty(0)
        if skip_bytes and stat.S_ISREG(os.fstat(0).st_mode):
            os.lseek(0, skip_bytes, os.SEEK_CUR)

    def can_read(self) -> bool:
        # Reading a terminal from the background would stop the job.
        if self._is_terminal:
            with suppress(OSError):
                return os.tcgetpgrp(0) == os.getpgrp()
        return True

    def read(self, size: int) -> bytes:
        return os.read(self._descriptor, size)

    def close(self) -> None:
        if self._descriptor != 0:
            os.close(self._descriptor)
        _detach(0)


class StandardOutput(Endpoint):
    """This process's standard output or error."""

    def __init__(self, number: int) -> None:
        self._number = number
        self.fd = self._descriptor = _reopen_nonblocking(number, os.O_WRONLY)
        mode = os.fstat(number).st_mode
        may_block = self._descriptor == number and not stat.S_ISREG(mode)
        # A write of this size does not block after a poll.
        self._write_bytes = select.PIPE_BUF if may_block else None

    def write(self, data: bytearray) -> int:
        return os.write(self._descriptor, data[: self._write_bytes])

    def close(self) -> None:
        if self._descriptor != self._number:
            os.close(self._descriptor)
        if self._number == 1:  # Standard error stays open for this process's own tracebacks.
            _detach(1)


class Connection(Endpoint):
    """A connection to a host service, or from a client of the guest.

    Attributes:
        is_durable: whether the peer is another process, so that the connection outlives a pause.
    """

    def __init__(self, connection: socket.socket, *, is_durable: bool = True) -> None:
        connection.setblocking(False)
        self._socket = connection
        self.fd = connection.fileno()
        self.is_durable = is_durable

    def read(self, size: int) -> bytes:
        return self._socket.recv(size)

    def write(self, data: bytearray) -> int:
        return self._socket.send(data)

    def close_write(self) -> None:
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        self._socket.close()


class Refusal(Connection):
    """A connection that discards its input, so that the client's writes do not fail."""

    def __init__(self, connection: socket.socket) -> None:
        super().__init__(connection, is_durable=False)

    def read(self, size: int) -> bytes:
        if super().read(size):
            raise BlockingIOError
        return b""


class Files(Endpoint):
    """Sends the shared directories to the guest, and applies the guest's changes.

    Args:
        on_error: called if a change set is rejected; no further one is applied.
    """

    def __init__(
        self, transfer: FileTransfer, outgoing: Iterator[bytes], on_error: Callable[[VmError], None]
    ) -> None:
        self._transfer = transfer
        self._outgoing = outgoing
        self._on_error = on_error
        self._buffer = bytearray()

    def read(self, size: int) -> bytes:
        while len(self._buffer) < size and (chunk := next(self._outgoing, None)) is not None:
            self._buffer += chunk
        data = bytes(self._buffer[:size])
        del self._buffer[:size]
        return data

    def write(self, data: bytearray) -> int:
        try:
            self._transfer.feed(bytes(data))
        except VmError as error:
            self._on_error(error)
            raise BrokenPipeError from error
        return len(data)
