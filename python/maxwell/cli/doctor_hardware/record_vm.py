"""Boots, saves and restores a VM with each installed KVM monitor."""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING

from maxwell.cli.doctor_hardware.redaction import redact
from maxwell.cli.doctor_hardware.trace import Untested, VmBoot
from maxwell.errors import MaxwellError
from maxwell.runtimes.command.confine.probe import checked_bubblewrap
from maxwell.runtimes.vm.images.boot_files import boot_files
from maxwell.runtimes.vm.monitors.selection import (
    MONITOR_VARIABLE,
    known_backends,
    kvm_problem,
    retest,
)

if TYPE_CHECKING:
    from maxwell.cli.doctor_hardware.trace import TraceWriter


def record_vm(trace: TraceWriter) -> None:
    """Uses emulation only if the user selected it, and never because KVM failed."""

    def skip(reason: str) -> None:
        trace.write(Untested("KVM boot", "skipped", redact(reason)))

    is_emulated = os.environ.get(MONITOR_VARIABLE) == "emulation"
    if problem := kvm_problem() or ("emulation is selected" if is_emulated else ""):
        skip(problem)
        if not is_emulated:
            return
    try:
        backends = [each for each, _ in known_backends() if each.is_emulated == is_emulated]
        if backends:
            checked_bubblewrap()
            boot_files(trace.progress)
        elif not is_emulated:
            skip("neither QEMU nor Firecracker is installed")
    except MaxwellError as error:
        trace.write(Untested("VM setup", "failed", redact(f"{error.message} [{error.code}]")))
        return
    for backend in backends:
        trace.progress(f"booting, saving and restoring a VM on {backend.description}")
        start_ns = time.monotonic_ns()
        failure = retest(backend)
        trace.write(
            VmBoot(
                monitor=backend.monitor,
                version=backend.version,
                is_emulated=backend.is_emulated,
                duration_ms=(time.monotonic_ns() - start_ns) // 1_000_000,
                failure=redact(failure),
            )
        )
