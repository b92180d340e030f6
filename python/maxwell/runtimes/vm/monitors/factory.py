"""Creates the monitor of a machine, importing only that implementation."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.runtimes.vm.monitors.base import Monitor
    from maxwell.runtimes.vm.spec import Machine


def create_monitor(machine: Machine, sandbox: Sequence[str], kernel_arguments: str = "") -> Monitor:
    if machine.backend.monitor == "firecracker":
        from maxwell.runtimes.vm.monitors.firecracker import Firecracker

        return Firecracker(machine, sandbox, kernel_arguments)
    from maxwell.runtimes.vm.monitors.qemu import Qemu

    return Qemu(machine, sandbox, kernel_arguments)
