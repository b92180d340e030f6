"""Kills orphans of a crashed daemon: workers, the API process, supervisors and commands.

These processes normally exit on their own. Every descendant of the daemon inherits a marker
environment variable. The next daemon kills any marked survivors before it reads their usage
counters or binds its ports. It spares a gateway worker that is reading its last replies, which has
closed its listeners and ends by itself.
"""

from __future__ import annotations

import hashlib
import os
import signal
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.engine.core.temp_dirs import MARK_VARIABLE
from maxwell.errors import NodeError
from maxwell.gateway.shared.usage_files import reading_workers
from maxwell.records.api.state_dir import LATE_USAGE_DIR
from maxwell.runtimes.command.process_tree import is_alive, parent_pid
from maxwell.util.clock import SYSTEM_CLOCK

if TYPE_CHECKING:
    from pathlib import Path

GRACE_S: Final = 0.3
"""Grace period for supervisors to terminate their own commands."""
KILL_TIMEOUT_S: Final = 10.0
_POLL_INTERVAL_S: Final = 0.01


def daemon_marker(state: Path) -> str:
    """Returns the environment marker for the daemon of a state directory."""
    return hashlib.sha256(os.fsencode(state)).hexdigest()


def kill_orphans(state: Path) -> int:
    """Kills processes left by the previous daemon of `state`; returns how many needed SIGKILL.

    Raises:
        NodeError: MX2003 if a process does not exit within the timeout.
    """
    marker = f"{MARK_VARIABLE}={daemon_marker(state)}".encode()
    start_s = SYSTEM_CLOCK.monotonic_s()
    killed: set[int] = set()
    while orphans := _marked_pids(marker, reading_workers(state / LATE_USAGE_DIR)):
        elapsed_s = SYSTEM_CLOCK.monotonic_s() - start_s
        if elapsed_s > KILL_TIMEOUT_S:
            raise NodeError(
                f"failed to kill processes left by the previous daemon in {state}: "
                f"{', '.join(map(str, sorted(orphans)))}",
                code="MX2003",
                hint="check whether they are blocked, for example on an unresponsive disk",
            )
        if elapsed_s > GRACE_S:
            for pid in orphans:
                with suppress(OSError):
                    os.kill(pid, signal.SIGKILL)
            killed |= orphans
        SYSTEM_CLOCK.sleep(_POLL_INTERVAL_S)
    return len(killed)


def _marked_pids(marker: bytes, spared_sessions: set[int]) -> set[int]:
    """Returns the PIDs of live marked processes, except this process and its ancestors.

    A gateway worker leads a session, which includes the children that parse its large replies.
    """
    spared = _ancestors()
    found: set[int] = set()
    for name in os.listdir("/proc"):
        if not name.isdigit() or int(name) in spared:
            continue
        with suppress(OSError):
            if os.stat(f"/proc/{name}").st_uid != os.getuid():
                continue
            with open(f"/proc/{name}/environ", "rb") as file:
                if marker not in file.read().split(b"\0"):
                    continue
            if is_alive(int(name)) and os.getsid(int(name)) not in spared_sessions:
                found.add(int(name))
    return found


def _ancestors() -> set[int]:
    pids: set[int] = set()
    pid = os.getpid()
    while pid and pid not in pids:
        pids.add(pid)
        pid = parent_pid(pid)
    return pids
