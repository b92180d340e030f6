"""Obtains a delegated cgroup from the user's systemd instance.

Root owns the cgroup of a console or SSH session. Like rootless container tools, Maxwell asks
systemd to move the process into a transient scope in which it can create cgroups.
"""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING, Final

from maxwell.executor.kernel_files import read_kernel_file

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


def join_scope(hierarchy: Hierarchy | None) -> bool:
    """Moves this process into a systemd user scope if its cgroup is not writable.

    Args:
        hierarchy: this process's v2 cgroup.

    Returns:
        Whether the process moved.
    """
    if hierarchy is None or os.geteuid() == 0 or os.access(hierarchy.directory, os.W_OK):
        return False
    environ = dict(os.environ)
    runtime = environ.setdefault("XDG_RUNTIME_DIR", f"/run/user/{os.getuid()}")
    if "DBUS_SESSION_BUS_ADDRESS" not in environ and not os.path.exists(f"{runtime}/bus"):
        return False
    name = f"maxwell-{os.getpid()}-{time.monotonic_ns()}.scope"
    properties = ("PIDs", "au", "1", str(os.getpid()), "Delegate", "b", "true")
    collected = ("CollectMode", "s", "inactive-or-failed")
    call = ("StartTransientUnit", "ssa(sv)a(sa(sv))", name, "fail", "3", *properties, *collected)
    argv = ("busctl", "--user", f"--timeout={TIMEOUT_S}", "call", *_MANAGER, *call, "0")
    return _succeeds(argv, environ) and _wait_for_scope(name)


def _succeeds(argv: tuple[str, ...], environ: Mapping[str, str]) -> bool:
    """Runs a program silently and returns whether it succeeded.

    Avoids `subprocess`, which is slow to import.
    """
    redirects = [(os.POSIX_SPAWN_OPEN, fd, os.devnull, os.O_RDWR, 0) for fd in range(3)]
    try:
        pid = os.posix_spawnp(argv[0], argv, environ, file_actions=redirects)
    except OSError:
        return False
    try:
        return os.waitpid(pid, 0)[1] == 0
    except ChildProcessError:  # SIGCHLD is ignored; `_wait_for_scope` verifies the result.
        return True


def _wait_for_scope(name: str) -> bool:
    """Waits for this process to appear in the scope; returns False on timeout."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        if f"/{name}\n".encode() in read_kernel_file("/proc/self/cgroup"):
            return True
        time.sleep(0.001)
    return False
