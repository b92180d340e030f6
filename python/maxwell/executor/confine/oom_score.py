"""Makes a new exec command the OOM killer's first choice. This runs in `signal_proxy`.

`/proc` is read-only in the sandbox. Before it runs its program, the command creates a socket pair,
sends one end over the control socket and waits for that end to close. A job that imitates this only
chooses which of its own processes are killed.
"""

from __future__ import annotations

import _socket as socket  # The public module is slow to import.
import os
from contextlib import suppress

from maxwell.executor.process_tree import parent_pid


def raise_oom_score(descriptor: int) -> None:
    """Gives a socket's peer the highest score if it is a descendant, and closes the descriptor."""
    with suppress(OSError):
        pid = _peer_pid(descriptor)
        # Opening first ties the file to one process, even if its ID is reused.
        with open(f"/proc/{pid}/oom_score_adj", "wb") as score:
            if _is_descendant(pid):
                score.write(b"1000")
    os.close(descriptor)


def _peer_pid(descriptor: int) -> int:
    connection = socket.socket(fileno=descriptor)
    try:
        return connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED)  # Its first field.
    finally:
        connection.detach()


def _is_descendant(pid: int) -> bool:
    while pid := parent_pid(pid) or 0:
        if pid == os.getpid():
            return True
    return False
