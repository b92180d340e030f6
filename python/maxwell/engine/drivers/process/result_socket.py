"""Receives the results that commands submit with `maxwell guest report`.

Wasm modules call the `maxwell.report` import. Commands cannot, so each command with rewards gets a
socket.
"""

from __future__ import annotations

import select
import socket
from typing import TYPE_CHECKING, Final

from maxwell.config.result_verifier_options import LINE_BYTES_MAX
from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.engine.core.worker_protocol import ResultReported

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext

VARIABLE: Final = "MAXWELL_GUEST"
"""Environment variable that holds the path of a command's report socket."""
LINES_PER_POLL: Final = 256
"""Read limit per command and iteration, so that one command cannot starve the event loop."""


class Reports(Subsystem):
    """Manages the commands' report sockets, created in the private directory `directory`."""

    def __init__(self, engine: EngineContext, directory: Path) -> None:
        self._engine = engine
        self._directory = directory
        self._open: dict[int, tuple[ProcessEntry, socket.socket, Path]] = {}
        self._epoll = select.epoll()

    @property
    def poll_fd(self) -> int:
        """Readable when a command has reported a result."""
        return self._epoll.fileno()

    def open(self, entry: ProcessEntry) -> dict[str, str]:
        """Opens a report socket if the command has rewards; returns the variables to set."""
        if not entry.config.rewards:
            return {}
        path = self._directory / f"guest-{entry.pid}"
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        sock.setblocking(False)
        sock.bind(str(path))
        self._open[sock.fileno()] = (entry, sock, path)
        self._epoll.register(sock, select.EPOLLIN)
        return {VARIABLE: str(path)}

    def poll(self) -> None:
        """Reads pending reports."""
        for descriptor, _ in self._epoll.poll(0):
            self._read(descriptor, LINES_PER_POLL)

    def _read(self, descriptor: int, lines: int) -> None:
        entry, sock, _ = self._open[descriptor]
        for _ in range(lines):
            try:
                line = sock.recv(LINE_BYTES_MAX + 1)
            except BlockingIOError:
                return
            self._engine.dispatch(entry, ResultReported(pid=entry.pid, line=line, staked=0))

    def before_exit(self, entry: ProcessEntry) -> None:
        """Drains and closes an exiting command's report socket."""
        for descriptor, (sender, sock, path) in list(self._open.items()):
            if sender is entry:
                # This drains the socket, which buffers only a few hundred messages.
                self._read(descriptor, 1 << 16)
                self._epoll.unregister(descriptor)
                del self._open[descriptor]
                sock.close()
                path.unlink(missing_ok=True)

    def close(self) -> None:
        """Closes and removes all report sockets."""
        for _, sock, path in self._open.values():
            sock.close()
            path.unlink(missing_ok=True)
        self._open.clear()
        self._epoll.close()
