"""Probes for sandbox support by running bubblewrap, and diagnoses failures."""

from __future__ import annotations

import os
import shutil
import subprocess
import time
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from maxwell.errors import ConfigError

_ISOLATION_FLAGS: Final = (
    "--unshare-user", "--unshare-pid", "--unshare-net", "--unshare-ipc", "--unshare-uts",
    "--unshare-cgroup-try", "--cap-drop", "ALL", "--new-session", "--as-pid-1",
)  # fmt: skip
"""The bubblewrap options that isolate a command."""
_DISABLE_USERNS: Final = "--disable-userns"
"""Nested user namespaces would expose more of the kernel."""
_PROBE_MOUNTS: Final = ("--ro-bind", "/", "/", "--proc", "/proc", "--dev", "/dev")
_SIZED_TMPFS: Final = ("--size", "4096", "--tmpfs", "/dev/shm")  # noqa: S108 - inside the probe
_BLOCKING_SYSCTLS: Final = {
    "kernel/unprivileged_userns_clone": (
        "0",
        "run `sudo sysctl kernel.unprivileged_userns_clone=1`",
    ),
    "user/max_user_namespaces": ("0", "run `sudo sysctl user.max_user_namespaces=10000`"),
    "kernel/apparmor_restrict_unprivileged_userns": (
        "1",
        "allow user namespaces for bubblewrap; on Ubuntu 24.04, run `sudo apt install "
        "apparmor-profiles && sudo install -m 0644 "
        "/usr/share/apparmor/extra-profiles/bwrap-userns-restrict /etc/apparmor.d/ && "
        "sudo apparmor_parser -r /etc/apparmor.d/bwrap-userns-restrict`",
    ),
}
"""Maps each sysctl to the value that blocks namespaces and a suggested fix."""
_RESULT_AGE_MAX_S: Final = 5
"""How long a success stands for later sandboxes. A probe costs as much as a sandbox."""


class Bubblewrap(NamedTuple):
    """A bubblewrap that can create a sandbox.

    Attributes:
        command: the executable's path and isolation options.
        supports_size: whether it can limit the size of a tmpfs.
    """

    command: tuple[str, ...]
    supports_size: bool


def recent_bubblewrap() -> Bubblewrap:
    """Returns the installed bubblewrap, which has passed a probe in the last few seconds.

    Raises:
        ConfigError: MX1061 with the cause, if a sandbox cannot be created.
    """
    return _probe_once(os.environ.get("PATH"), time.monotonic() // _RESULT_AGE_MAX_S)


def checked_bubblewrap() -> tuple[str, ...]:
    """Returns bubblewrap's path and isolation options.

    Raises:
        ConfigError: MX1061 with the cause, if a sandbox cannot be created.
    """
    return _probe().command


@lru_cache(maxsize=1)
def _probe_once(_search_path: str | None, _period: float) -> Bubblewrap:
    return _probe()


def _probe() -> Bubblewrap:
    path = shutil.which("bwrap")
    if path is None:
        raise ConfigError(
            "failed to create the sandbox: bubblewrap is not installed",
            code="MX1061",
            hint="install the bubblewrap package, for example with `apt install bubblewrap`",
        )
    found = Bubblewrap((path, *_ISOLATION_FLAGS, _DISABLE_USERNS), supports_size=True)
    output = _error_output(found)
    if _DISABLE_USERNS in output:  # Before 0.8, bubblewrap cannot disable nested user namespaces.
        found = found._replace(command=found.command[:-1])
        output = _error_output(found)
    if "--size" in output:  # Added in bubblewrap 0.7.
        found = found._replace(supports_size=False)
        output = _error_output(found)
    if output:
        reason, hint = _diagnose(output)
        raise ConfigError(
            f"failed to create the sandbox: {reason} (bwrap: {output[:200]})",
            code="MX1061",
            hint=hint,
        )
    return found


def _error_output(bubblewrap: Bubblewrap) -> str:
    mounts = (*_PROBE_MOUNTS, *(_SIZED_TMPFS if bubblewrap.supports_size else ()))
    done = subprocess.run(  # noqa: S603 - found in PATH
        [*bubblewrap.command, *mounts, "--", bubblewrap.command[0], "--version"],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        env={"LC_ALL": "C"},
        check=False,
    )
    if done.returncode == 0:
        return ""
    output = done.stderr.decode(errors="replace").strip()
    return output.removeprefix("bwrap: ") or f"exit code {done.returncode}"


def _diagnose(output: str) -> tuple[str, str]:
    """Returns the reason that namespaces are unavailable, and a hint."""
    if not Path("/proc/self/ns/user").exists():
        return (
            "the kernel does not support user namespaces",
            "use a kernel with user namespaces, or run Python scripts with `--wasm`",
        )
    for name, (blocking_value, hint) in _BLOCKING_SYSCTLS.items():
        with suppress(OSError):
            if Path("/proc/sys", name).read_text(encoding="ascii").strip() == blocking_value:
                return f"{name.replace('/', '.')} is {blocking_value}", hint
    if "ENOSPC" in output:
        return (
            "the user namespace limit was reached",
            "check whether Maxwell is already running inside a sandbox",
        )
    return (
        "creating namespaces is not permitted",
        "run Python scripts with `--wasm`, or allow namespaces in the container; for "
        "Docker, pass `--security-opt seccomp=unconfined --security-opt "
        "apparmor=unconfined --security-opt systempaths=unconfined`",
    )
