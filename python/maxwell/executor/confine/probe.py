"""Probes for sandbox support by running bubblewrap, and diagnoses failures."""

from __future__ import annotations

import shutil
import subprocess
from contextlib import suppress
from pathlib import Path
from typing import Final, Self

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


class SandboxProbe:
    """Tests sandbox creation in the background.

    Attributes:
        bubblewrap: the executable's path and isolation options.
        supports_size: whether bubblewrap can limit the size of a tmpfs; valid after `check`.

    Raises:
        ConfigError: MX1061 if bubblewrap is not installed.
    """

    def __init__(self) -> None:
        path = shutil.which("bwrap")
        if path is None:
            raise ConfigError(
                "failed to create the sandbox: bubblewrap is not installed",
                code="MX1061",
                hint="install the bubblewrap package, for example with `apt install bubblewrap`",
            )
        self.bubblewrap = (path, *_ISOLATION_FLAGS, _DISABLE_USERNS)
        self.supports_size = True
        self._process = self._spawn()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with self._process:  # closes its pipe and waits
            pass

    def check(self) -> None:
        """Waits for the probe to finish.

        Raises:
            ConfigError: MX1061 with the cause, if the sandbox cannot be created.
        """
        output = self._error_output()
        if _DISABLE_USERNS in output:
            # Before 0.8, bubblewrap cannot disable nested user namespaces.
            self.bubblewrap = self.bubblewrap[:-1]
            self._process = self._spawn()
            output = self._error_output()
        if "--size" in output:  # Added in bubblewrap 0.7.
            self.supports_size = False
            self._process = self._spawn()
            output = self._error_output()
        if output:
            reason, hint = _diagnose(output)
            raise ConfigError(
                f"failed to create the sandbox: {reason} (bwrap: {output[:200]})",
                code="MX1061",
                hint=hint,
            )

    def _spawn(self) -> subprocess.Popen[bytes]:
        mounts = (*_PROBE_MOUNTS, *(_SIZED_TMPFS if self.supports_size else ()))
        return subprocess.Popen(  # noqa: S603 - found in PATH
            [*self.bubblewrap, *mounts, "--", self.bubblewrap[0], "--version"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            env={"LC_ALL": "C"},
        )

    def _error_output(self) -> str:
        output = self._process.communicate()[1].decode(errors="replace").strip()
        if self._process.returncode == 0:
            return ""
        return output.removeprefix("bwrap: ") or f"exit code {self._process.returncode}"


def checked_bubblewrap() -> tuple[str, ...]:
    """Returns bubblewrap's path and isolation options.

    Raises:
        ConfigError: MX1061 with the cause, if a sandbox cannot be created.
    """
    with SandboxProbe() as probe:
        probe.check()
        return probe.bubblewrap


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
