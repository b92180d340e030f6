"""The interface of a virtual machine monitor."""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import ExitStack
from typing import TYPE_CHECKING, Final, Self

if TYPE_CHECKING:
    import socket
    from collections.abc import Sequence
    from pathlib import Path

    from maxwell.runtimes.vm.monitors.process import MonitorProcess
    from maxwell.runtimes.vm.spec import Machine
    from maxwell.runtimes.vm.timeout import ActiveTimeout

BOOT_TIMEOUT_S: Final = 600
"""An emulated boot takes about 5 s on an idle core, and far longer on a loaded or nested host."""
_KERNEL_ARGUMENTS: Final = (
    "console=ttyS0 loglevel=3 panic=-1 pci=off audit=0 cryptomgr.notests "
    "transparent_hugepage=madvise "
    # The scheduler freezes the VM for any length of time, which is not a lockup.
    "nowatchdog rcupdate.rcu_cpu_stall_suppress=1 sysctl.kernel.hung_task_timeout_secs=0"
)


class Monitor(ABC):
    """Runs one VM without a network device. Methods raise `VmError` MX2100 if the monitor fails.

    Args:
        machine: the VM's hardware and software.
        sandbox: bubblewrap's path and isolation options.
        kernel_arguments: additions to the kernel's command line.

    Attributes:
        process: the monitor's process, once `start` has been called.
    """

    process: MonitorProcess

    def __init__(
        self, machine: Machine, sandbox: Sequence[str], kernel_arguments: str = ""
    ) -> None:
        self._machine = machine
        self._sandbox = sandbox
        self._kernel_arguments = f"{_KERNEL_ARGUMENTS} {kernel_arguments}".strip()
        self._resources = ExitStack()

    @abstractmethod
    def start(
        self, snapshot: Path | None, timeout: ActiveTimeout, disk: Path | None = None
    ) -> None:
        """Boots the kernel, or restores a snapshot, whose directory may be deleted afterwards.

        `disk` is the directory with the drives, if the machine has any.
        """

    @abstractmethod
    def connect(self, timeout: ActiveTimeout) -> socket.socket:
        """Returns the channel to the agent, which the monitor owns. Call again after `resume`."""

    @abstractmethod
    def save(self, directory: Path, timeout: ActiveTimeout) -> None:
        """Pauses the VM and writes its state to files with lower-case names.

        Raises:
            OSError: the files could not be written; `resume` continues the VM.
        """

    @abstractmethod
    def resume(self, timeout: ActiveTimeout) -> None:
        """Continues the VM after `save`."""

    def close(self) -> None:
        """Kills the VM. Idempotent."""
        self._resources.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
