"""Obtains a delegated cgroup from the user's systemd instance.

Root owns the cgroup of a console or SSH session. Like rootless container tools, Maxwell asks
systemd to move the process into a transient scope in which it can create cgroups.
"""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING, Final

from maxwell.executor.kernel_files import read_whole

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.executor.cgroups import Hierarchy

TIMEOUT_S: Final = 2
"""Timeout for systemd, after which another metering backend is used."""
_MANAGER: Final = (
    "org.freedesktop.systemd1",
    "/org/freedesktop/systemd1",
    "org.freedesktop.systemd1.Manager",
)


def join_scope(place: Hierarchy | None) -> bool:
    """Moves this process into a systemd user scope if its cgroup is not writable.

    Args:
        place: this process's v2 cgroup.

    Returns:
        Whether the process moved.
    """
    if place is None or os.geteuid() == 0 or os.access(place.folder, os.W_OK):
        return False
    user = dict(os.environ)
    runtime = user.setdefault("XDG_RUNTIME_DIR", f"/run/user/{os.getuid()}")
    if "DBUS_SESSION_BUS_ADDRESS" not in user and not os.path.exists(f"{runtime}/bus"):
        return False
    name = f"maxwell-{os.getpid()}-{time.monotonic_ns()}.scope"
    properties = ("PIDs", "au", "1", str(os.getpid()), "Delegate", "b", "true")
    collected = ("CollectMode", "s", "inactive-or-failed")
    call = ("StartTransientUnit", "ssa(sv)a(sa(sv))", name, "fail", "3", *properties, *collected)
    words = ("busctl", "--user", f"--timeout={TIMEOUT_S}", "call", *_MANAGER, *call, "0")
    return _succeeds(words, user) and _has_moved(name)


def _succeeds(words: tuple[str, ...], environ: Mapping[str, str]) -> bool:
    """Runs a program silently and returns whether it succeeded.

    Avoids `subprocess`, which is slow to import.
    """
    nothing = [(os.POSIX_SPAWN_OPEN, fd, os.devnull, os.O_RDWR, 0) for fd in range(3)]
    try:
        pid = os.posix_spawnp(words[0], words, environ, file_actions=nothing)
    except OSError:
        return False
    try:
        return os.waitpid(pid, 0)[1] == 0
    except ChildProcessError:  # SIGCHLD is ignored; `_has_moved` verifies the result.
        return True


def _has_moved(name: str) -> bool:
    """Waits for this process to appear in the scope; returns False on timeout."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        if f"/{name}\n".encode() in read_whole("/proc/self/cgroup"):
            return True
        time.sleep(0.001)
    return False
