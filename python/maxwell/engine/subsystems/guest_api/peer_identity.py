"""Determines which command a Linux process belongs to.

A supervisor is a child subreaper, so every process of a command descends from its supervisor, even
after a double fork. An unprivileged process cannot move into another supervisor's tree.
"""

from __future__ import annotations

import socket
import struct
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.command.process_tree import parent_pid

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.process_table import ProcessTable

CREDENTIALS: Final = struct.Struct("iII")
"""`struct ucred`: a PID, a user ID and a group ID."""
DEPTH_MAX: Final = 128
"""Limit on the ancestors examined, which keeps one lookup to about 2 ms."""


class PeerIdentity:
    """Maps Linux PIDs to the engine's live commands."""

    def __init__(self, processes: ProcessTable) -> None:
        self._processes = processes
        self._by_supervisor: dict[int, ProcessEntry] = {}

    def owner_of_connection(self, connection: socket.socket) -> ProcessEntry | None:
        """Returns the command that opened a connection; None if no live command did."""
        credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size)
        try:
            return self.owner_of(CREDENTIALS.unpack(credentials)[0])
        except ProcessLookupError:
            return None

    def owner_of(self, pid: int) -> ProcessEntry | None:
        """Returns the command that a process belongs to; None if it belongs to none.

        Raises:
            ProcessLookupError: the process no longer exists.
        """
        ancestors = _ancestors(pid)
        if self._by_supervisor.keys().isdisjoint(ancestors):
            self._by_supervisor = {
                e.launch.supervisor_pid: e for e in self._processes if e.launch.supervisor_pid
            }
        return next(filter(None, map(self._by_supervisor.get, ancestors)), None)

    def forget(self, entry: ProcessEntry) -> None:
        """Discards an exiting command, whose supervisor's PID may be reused."""
        self._by_supervisor.pop(entry.launch.supervisor_pid or 0, None)


def _ancestors(pid: int) -> list[int]:
    """Returns a process's ancestors, nearest first."""
    chain = [pid]
    for _ in range(DEPTH_MAX):
        parent = parent_pid(chain[-1])
        if parent is None:
            chain.pop()  # It has exited, so its child has a new parent.
            if not chain:
                raise ProcessLookupError(pid)
        elif parent:
            chain.append(parent)
        else:
            break
    return chain[1:]
