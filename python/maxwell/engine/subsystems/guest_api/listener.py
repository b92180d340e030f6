"""The guest API's listening socket.

All commands of an engine share one socket, so starting a command costs no system call. The server
is imported on the first connection, because most commands never connect.
"""

from __future__ import annotations

import _socket  # Importing `socket` would add milliseconds to the start-up of every command.
import os
import select
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.runtimes.command.guest_environment import guest_variables

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.subsystems.guest_api.server import GuestServer

ACCEPTS_PER_POLL: Final = 16
"""Limit per event-loop iteration, so that a flood of connections cannot starve the engine."""
BACKLOG: Final = 1_024
"""One connection for each running job of the largest batch."""
_FALLBACK_DIRECTORIES: Final = ("/tmp", "/dev/shm")  # noqa: S108 - `bind` never follows or replaces a file


class GuestListener(Subsystem):
    """Accepts guest API connections and passes them to the server.

    Args:
        directory: the preferred directory for the socket; None selects `TMPDIR`.
        create_server: called with this subsystem's epoll object when the server is first needed.

    Attributes:
        path: the socket's path; empty if no directory could hold it.
    """

    def __init__(
        self, directory: Path | None, create_server: Callable[[select.epoll], GuestServer]
    ) -> None:
        self._create_server = create_server
        self._server: GuestServer | None = None
        self._epoll = select.epoll()
        self._socket = _socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM | _socket.SOCK_NONBLOCK)
        self._is_backing_off = False
        self.path: Final = _bind(self._socket, directory)
        if self.path:
            self._socket.listen(BACKLOG)
            self._epoll.register(self._socket, select.EPOLLIN)

    @property
    def poll_fd(self) -> int:
        """Readable when a command has connected, or a connection is ready for I/O."""
        return self._epoll.fileno()

    @property
    def server(self) -> GuestServer:
        if self._server is None:
            self._server = self._create_server(self._epoll)
        return self._server

    def variables(self, environ: Mapping[str, str]) -> dict[str, str]:
        """Returns the variables that give a command with this environment access to the API."""
        return guest_variables(self.path, environ)

    def poll(self) -> None:
        """Accepts connections, serves those that are ready and resumes waiting operations."""
        for descriptor, _ in self._epoll.poll(0):
            if descriptor == self._socket.fileno():
                self._accept()
            else:
                self.server.on_ready(descriptor)
        if self._server is not None:
            self._server.resume()

    def _accept(self) -> None:
        try:
            for _ in range(ACCEPTS_PER_POLL):
                self.server.accept(self._socket)
        except BlockingIOError:
            pass
        except OSError:
            # Out of descriptors. The socket stays readable, so polling it would spin.
            self._epoll.modify(self._socket, 0)
            self._is_backing_off = True

    def on_epoch(self) -> None:
        if self._is_backing_off:
            self._epoll.modify(self._socket, select.EPOLLIN)
            self._is_backing_off = False
        if self._server is not None:
            self._server.on_epoch()

    def before_exit(self, entry: ProcessEntry) -> None:
        if self._server is not None:
            self._server.before_exit(entry)

    def close(self) -> None:
        """Closes all connections and removes the socket."""
        if self._server is not None:
            self._server.close()
        self._socket.close()
        self._epoll.close()
        with suppress(OSError):
            os.unlink(self.path)


def _bind(listener: _socket.socket, preferred: Path | None) -> str:
    """Binds a socket with mode 0600 in the first usable directory; returns its path, or `""`.

    A directory may be read-only, or its path may exceed the 107 bytes that a socket address holds.
    """
    name = f"maxwell-{os.getpid()}-{os.urandom(6).hex()}.sock"
    first = preferred or os.environ.get("TMPDIR")
    for directory in filter(None, (first, *_FALLBACK_DIRECTORIES)):
        with suppress(OSError):
            path = os.path.abspath(os.path.join(directory, name))
            listener.bind(path)
            os.chmod(path, 0o600)  # Connections are refused until `listen`.
            return path
    return ""
