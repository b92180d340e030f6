"""Receives the results that commands send to their `MAXWELL_GUEST` datagram sockets.

Each command with rewards gets a socket. Unlike the guest API, it sends no response.
"""

from __future__ import annotations

import os
import select
import socket
from typing import TYPE_CHECKING, Final

from maxwell.config.result_verifier_options import LINE_BYTES_MAX
from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.engine.subsystems.guest_api.peer_identity import CREDENTIALS
from maxwell.runtimes.command.guest_environment import REPORT_VARIABLE

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.subsystems.guest_api.listener import GuestListener

LINES_PER_POLL: Final = 256
"""Read limit per command and iteration, so that one command cannot starve the event loop."""
_FOREIGN_SENDER: Final = "ignored results that a process outside the command sent to its socket"


class ResultSockets(Subsystem):
    """Manages the commands' report sockets.

    Args:
        directory: a private directory for the sockets.
        on_result: receives each result.
    """

    def __init__(
        self,
        directory: Path,
        guest_api: GuestListener,
        on_result: Callable[[ProcessEntry, bytes], None],
    ) -> None:
        self._guest_api = guest_api
        self._on_result = on_result
        self._directory = directory
        self._open: dict[int, tuple[ProcessEntry, socket.socket, Path]] = {}
        self._epoll = select.epoll()

    @property
    def poll_fd(self) -> int:
        """Readable when a command has reported a result."""
        return self._epoll.fileno()

    def open(self, entry: ProcessEntry) -> dict[str, str]:
        """Opens a report socket if the command has rewards; returns the variables to set.

        These include the variables of the guest API.
        """
        own = dict(entry.config.env)
        inherits = not entry.config.env_only and "PYTHONPATH" not in own
        variables = self._guest_api.variables(os.environ if inherits else own)
        if not entry.config.rewards:
            return variables
        path = self._directory / f"guest-{entry.pid}"
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        sock.bind(str(path))
        self._open[sock.fileno()] = (entry, sock, path)
        self._epoll.register(sock, select.EPOLLIN)
        return variables | {REPORT_VARIABLE: str(path)}

    def poll(self) -> None:
        if not self._open:
            return
        for descriptor, _ in self._epoll.poll(0):
            self._read(descriptor, LINES_PER_POLL)

    def _read(self, descriptor: int, lines: int) -> None:
        entry, sock, _ = self._open[descriptor]
        allowed: dict[int, bool] = {}
        for _ in range(lines):
            try:
                # The control buffer holds only the credentials, so descriptors are discarded.
                line, control, _, _ = sock.recvmsg(
                    LINE_BYTES_MAX + 1, socket.CMSG_LEN(CREDENTIALS.size)
                )
            except BlockingIOError:
                return
            sender: int = CREDENTIALS.unpack(control[0][2])[0]
            if sender not in allowed:
                allowed[sender] = self._may_report(entry, sender)
            if allowed[sender]:
                self._on_result(entry, line)
            elif _FOREIGN_SENDER not in entry.warnings:
                entry.warnings.append(_FOREIGN_SENDER)

    def _may_report(self, entry: ProcessEntry, sender: int) -> bool:
        try:
            return self._guest_api.server.identity.owner_of(sender) is entry
        except ProcessLookupError:
            return True  # A sender need not wait, and Linux keeps no record of an exited process.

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
