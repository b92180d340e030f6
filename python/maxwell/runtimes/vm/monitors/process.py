"""Runs a monitor in a bubblewrap sandbox and watches its console.

A guest that escapes into its monitor finds no network and no other process, and can write only to
its own disk.
"""

from __future__ import annotations

import json
import os
import re
import resource
import select
import signal
import subprocess
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.errors import VmError
from maxwell.runtimes.command.confine.seccomp import seccomp_filter
from maxwell.runtimes.vm.images.delta import file_system_of, read_delta
from maxwell.runtimes.vm.protocol import printable
from maxwell.runtimes.vm.spec import BASE, DISK
from maxwell.runtimes.vm.timeout import STEP_S
from maxwell.util.syscalls import pidfd_open, pidfd_send_signal

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.runtimes.vm.spec import Machine
    from maxwell.runtimes.vm.timeout import ActiveTimeout

KERNEL: Final = "/vm/kernel"
INITRAMFS: Final = "/vm/initramfs"
ROOT: Final = "/vm/root"
ROOT_BASE: Final = "/vm/root-base"
DISK_DRIVE: Final = "/vm/disk"
BASE_DRIVE: Final = "/vm/base"
"""Paths in the sandbox. They are the same on every node, because snapshots may record them."""
CONSOLE_BYTES_MAX: Final = 256 << 10
"""The console carries only kernel errors. An out-of-memory report takes about 3 KiB."""
_TAIL_BYTES: Final = 16 << 10
_SYSTEM_PATHS: Final = ("/usr", "/lib", "/lib64", "/etc/ld.so.cache", "/nix/store")
_CAUSES: Final = (rb"maxwell-vm-agent: .*", rb"Kernel panic - .*")
"""Console lines that explain a failure, the most specific first."""


class MonitorProcess:
    """A running monitor. It dies with the thread that started it.

    Args:
        machine: the machine, whose files are mounted read-only.
        sandbox: bubblewrap's path and isolation options.
        mounts: further bubblewrap options.
        pass_fds: descriptors for the monitor to inherit.

    Attributes:
        console_fd: a pipe with the guest's console and the monitor's own messages.
        pid: the monitor's PID outside the sandbox, or None if the sandbox was not created.
    """

    def __init__(
        self,
        machine: Machine,
        sandbox: Sequence[str],
        arguments: Sequence[str],
        *,
        mounts: Sequence[str] = (),
        pass_fds: Sequence[int] = (),
    ) -> None:
        self._tail = b""
        self._console_bytes = 0
        self.pid: int | None = None
        self._pidfd: int | None = None
        with ExitStack() as stack:
            rules, rules_writer = os.pipe()
            os.write(rules_writer, seccomp_filter())
            os.close(rules_writer)
            stack.callback(os.close, rules)
            info_reader, info_writer = os.pipe()
            info = stack.enter_context(open(info_reader, "rb"))
            argv = (
                *sandbox, "--die-with-parent", "--seccomp", str(rules),
                "--info-fd", str(info_writer), *_mounts(machine), *mounts, "--remount-ro", "/",
                "--", machine.backend.executable, *arguments,
            )  # fmt: skip
            try:
                self._process = subprocess.Popen(  # noqa: S603 - runs bubblewrap
                    argv,
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    env={"LC_ALL": "C"},
                    cwd="/",
                    pass_fds=(rules, info_writer, *pass_fds),
                    start_new_session=True,
                )
            finally:
                os.close(info_writer)
            with suppress(OSError, ValueError):  # The console explains a failure.
                self.pid = int(json.load(info)["child-pid"])
                self._pidfd = pidfd_open(self.pid)
        assert self._process.stdout is not None
        self._console = self._process.stdout
        self.console_fd: Final = self._console.fileno()
        os.set_blocking(self.console_fd, False)

    def limit_file_size(self, limit_bytes: int) -> None:
        """Keeps a guest that escapes into the monitor from filling the host's disk."""
        if self.pid is not None:
            with suppress(OSError):  # The process has exited, or already has a lower limit.
                resource.prlimit(self.pid, resource.RLIMIT_FSIZE, (limit_bytes, limit_bytes))

    def wait_for(
        self, timeout: ActiveTimeout, interest: tuple[int, int] | None, step_s: float = STEP_S
    ) -> bool:
        """Waits up to `step_s` for a descriptor's poll events; returns whether one occurred.

        Raises:
            VmError: MX2100 if the monitor has exited or the timeout has expired.
        """
        timeout.check()
        poller = select.poll()
        poller.register(self.console_fd, select.POLLIN)
        if interest is not None:
            poller.register(*interest)
        ready = dict(poller.poll(step_s * 1_000))
        if self.console_fd in ready:
            self.read_console()
        return interest is not None and interest[0] in ready

    def read_console(self) -> None:
        """Reads the available console output.

        Raises:
            VmError: MX2100 if the monitor has exited or the guest floods the console.
        """
        if not self._read_once():
            raise self.failure()
        if self._console_bytes > CONSOLE_BYTES_MAX:
            raise VmError(
                f"the VM wrote more than {CONSOLE_BYTES_MAX >> 10} KiB to its console",
                hint="write to standard output or a file instead of /dev/console or /dev/kmsg",
            )

    def _read_once(self) -> bool:
        """Returns False at the end of the console's output."""
        try:
            data = os.read(self.console_fd, 1 << 16)
        except BlockingIOError:
            return True
        self._console_bytes += len(data)
        self._tail = (self._tail + data)[-_TAIL_BYTES:]
        return bool(data)

    def failure(self) -> VmError:
        """Ends the monitor, and returns an error with the cause that its console shows."""
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(STEP_S)
        status = self._process.returncode
        self._kill()
        self._read_once()
        causes = (match[0] for cause in _CAUSES if (match := re.search(cause, self._tail)))
        reason = printable(next(causes, b" ".join(self._tail.splitlines()[-3:])))
        if not reason and status:
            reason = f"its monitor exited with status {status}"
        return VmError(
            f"the VM stopped unexpectedly: {reason or 'the guest shut down'}",
            hint="if this happens with every command, run `maxwell doctor`",
        )

    def _kill(self) -> None:
        # Kill the monitor instead of bubblewrap, which then reaps it and passes on its CPU time.
        if self._pidfd is None:
            self._process.kill()
        else:
            with suppress(ProcessLookupError):
                pidfd_send_signal(self._pidfd, signal.SIGKILL)
        self._process.wait()

    def close(self) -> None:
        """Kills the monitor and waits until its memory is released."""
        self._kill()
        self._console.close()
        if self._pidfd is not None:
            os.close(self._pidfd)
            self._pidfd = None


def drive_mounts(disk: Path | None) -> list[str]:
    """Returns the bubblewrap options for the drives in a disk directory."""
    if disk is None:
        return []
    return ["--bind", str(disk / DISK), DISK_DRIVE, "--ro-bind", str(disk / BASE), BASE_DRIVE]


def root_files(machine: Machine) -> dict[str, str]:
    """Returns the host's file for `ROOT`, and for `ROOT_BASE` if the former is a delta."""
    with suppress(OSError):  # The monitor's start reports a missing file.
        root = file_system_of(Path(machine.root))
        delta = read_delta(root)
        return {ROOT: str(root)} | ({ROOT_BASE: str(delta.base)} if delta else {})
    return {ROOT: machine.root}


def _mounts(machine: Machine) -> list[str]:
    executable = Path(machine.backend.executable)
    paths = [*_SYSTEM_PATHS, str(executable)]
    prefix = executable.parent.parent
    if (prefix / "share/qemu").is_dir():
        paths += [str(prefix / name) for name in ("lib", "share/qemu", "share/seabios")]
    arguments = [word for path in paths for word in ("--ro-bind-try", path, path)]
    files = {KERNEL: machine.kernel, INITRAMFS: machine.initramfs, **root_files(machine)}
    arguments += [word for target, path in files.items() for word in ("--ro-bind", path, target)]
    arguments += ["--proc", "/proc", "--dev", "/dev"]
    if not machine.backend.is_emulated:
        arguments += ["--dev-bind", "/dev/kvm", "/dev/kvm"]
    return arguments
