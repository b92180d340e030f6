"""The host's ends of a VM's streams: standard streams, sockets and the file transfer."""

from __future__ import annotations

import os
import select
import socket
import stat
from contextlib import suppress
from typing import TYPE_CHECKING

from maxwell.errors import VmError
from maxwell.vm.protocol import OutputMode
from maxwell.vm.streams import Endpoint

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from maxwell.vm.files.transfer import FileTransfer


def output_mode() -> int:
    """Returns the `OutputMode` flags of this process's standard output and error."""
    flags = {
        OutputMode.STDOUT_IS_TERMINAL: os.isatty(1),
        OutputMode.STDERR_IS_TERMINAL: os.isatty(2),
        # One stream keeps the order of the two. /dev/null has no order to keep.
        OutputMode.STDERR_IS_STDOUT: os.path.sameopenfile(1, 2),
    }
    return sum(flag for flag, is_set in flags.items() if is_set)


def _detach(descriptor: int) -> None:
    """Closes a standard stream without freeing its number."""
    with open(os.devnull, "r+b") as null:
        os.dup2(null.fileno(), descriptor)


class StandardInput(Endpoint):
    """This process's standard input.

    Args:
        skip_bytes: the amount that the guest has already read, if the input was reopened.
    """

    def __init__(self, skip_bytes: int = 0) -> None:
        self.fd = 0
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
        return os.read(0, size)

    def close(self) -> None:
        _detach(0)


class StandardOutput(Endpoint):
    """This process's standard output or error.

    Other processes share the file description, so it cannot be made non-blocking. A pipe or
    terminal is opened again instead. Where that fails, writes are small enough not to block.
    """

    def __init__(self, number: int) -> None:
        self._number = self._descriptor = number
        mode = os.fstat(number).st_mode
        self._write_bytes = None if stat.S_ISREG(mode) else select.PIPE_BUF
        if stat.S_ISFIFO(mode) or stat.S_ISCHR(mode):
            flags = os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY
            with suppress(OSError):
                self._descriptor = os.open(f"/proc/self/fd/{number}", flags)
                self._write_bytes = None
        self.fd = self._descriptor

    def write(self, data: bytearray) -> int:
        return os.write(self._descriptor, data[: self._write_bytes])

    def close(self) -> None:
        if self._descriptor != self._number:
            os.close(self._descriptor)
        if self._number == 1:  # Standard error stays open for this process's own tracebacks.
            _detach(1)


class Connection(Endpoint):
    """A connection to a host service.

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


class Files(Endpoint):
    """Sends the shared directories to the guest, and applies the guest's changes.

    Args:
        transfer: the host's side of the transfer.
        outgoing: the data to send.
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
