"""Runs inside the outer guest, and stops QEMU from delivering an injected interrupt twice.

When VMRUN injects an external interrupt, QEMU 7.2 delivers it but leaves its vector in
`exception_index` (`helper_vmrun` in `svm_helper.c`). If QEMU leaves its execution loop before the
next VM exit, as it does at every timer deadline with `-icount`, it delivers the vector again even
though interrupts are disabled. The inner kernel can then deadlock on a spinlock that it holds.

A VM exit overwrites the stale vector, so this script forces one directly after each injection. It
samples a kprobe on KVM's entry path with perf. Each sample raises a self-IPI to wake perf's
readers, and that interrupt stays pending until VMRUN because KVM has disabled interrupts.
"""

import ctypes
import fcntl
import os
import signal
import struct
import subprocess
from pathlib import Path

TRACEFS = Path("/sys/kernel/tracing")
KPROBE = "p:nested/vm_entry svm_vcpu_run injected=vcpu->arch.interrupt.injected:u8"
SYS_PERF_EVENT_OPEN = 298
PERF_TYPE_TRACEPOINT = 2
PERF_ATTR_SIZE_VER0 = 64
PERF_EVENT_IOC_SET_FILTER = 0x40082406


def open_perf_event(tracepoint: int) -> int:
    """Samples every hit of a tracepoint on the guest's only processor."""
    sample_period, any_process, cpu, no_group, flags = 1, -1, 0, -1, 0
    attributes = struct.pack(
        "IIQQ", PERF_TYPE_TRACEPOINT, PERF_ATTR_SIZE_VER0, tracepoint, sample_period
    ).ljust(PERF_ATTR_SIZE_VER0, b"\0")
    descriptor = ctypes.CDLL(None, use_errno=True).syscall(
        SYS_PERF_EVENT_OPEN, attributes, any_process, cpu, no_group, flags
    )
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), "perf_event_open failed")
    return descriptor


def main() -> None:
    subprocess.run(["mount", "-t", "tracefs", "tracefs", TRACEFS], check=True)
    (TRACEFS / "kprobe_events").write_text(KPROBE)
    event = open_perf_event(int((TRACEFS / "events/nested/vm_entry/id").read_text()))
    fcntl.ioctl(event, PERF_EVENT_IOC_SET_FILTER, b"injected != 0\0")
    # O_ASYNC requests a wakeup for each sample. The descriptor has no owner, so no signal is sent.
    fcntl.fcntl(event, fcntl.F_SETFL, os.O_ASYNC)
    if os.fork() == 0:  # The child keeps the event open until the guest stops.
        os.closerange(0, 3)  # noqa: TID251 - runs without Maxwell, on three descriptors
        signal.pause()


if __name__ == "__main__":
    main()
