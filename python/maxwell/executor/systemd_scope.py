"""Obtains a delegated cgroup from systemd.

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

TIMEOUT_S: Final = 2
"""Timeout for systemd, after which another metering backend is used."""
_MANAGER: Final = (
    "org.freedesktop.systemd1",
    "/org/freedesktop/systemd1",
    "org.freedesktop.systemd1.Manager",
)


def join_scope() -> bool:
    """Moves this process into a new delegated scope; returns whether it moved."""
    is_root = os.geteuid() == 0
    environ = dict(os.environ)
    runtime = environ.setdefault("XDG_RUNTIME_DIR", f"/run/user/{os.getuid()}")
    has_user_bus = "DBUS_SESSION_BUS_ADDRESS" in environ or os.path.exists(f"{runtime}/bus")
    if not (os.path.isdir("/run/systemd/system") if is_root else has_user_bus):
        return False
    name = f"maxwell-{os.getpid()}-{time.monotonic_ns()}.scope"
    properties = ("PIDs", "au", "1", str(os.getpid()), "Delegate", "b", "true")
    collected = ("CollectMode", "s", "inactive-or-failed")
    call = ("StartTransientUnit", "ssa(sv)a(sa(sv))", name, "fail", "3", *properties, *collected)
    bus = "--system" if is_root else "--user"
    argv = ("busctl", bus, f"--timeout={TIMEOUT_S}", "call", *_MANAGER, *call, "0")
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
