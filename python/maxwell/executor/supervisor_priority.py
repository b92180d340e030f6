"""Raises the supervisor's priority so that it stays responsive under load.

Otherwise a fork bomb could starve the supervisor for minutes, leaving usage unchecked.
"""

from __future__ import annotations

import ctypes
import os
from contextlib import suppress
from typing import Final

from maxwell.executor.kernel_files import read_kernel_file, write_kernel_file

SLICE_NS: Final = 100_000
"""The shortest time slice. Since Linux 6.12, shorter slices are scheduled sooner."""
OOM_SCORE_ADJ: Final = -900
"""The supervisor's `oom_score_adj`; -1,000 would disable OOM kills entirely."""
_SCHED_SETATTR: Final = {"x86_64": 314, "aarch64": 274, "riscv64": 274}
_SYSCALL: Final = ctypes.CDLL(None).syscall


class _Attributes(ctypes.Structure):
    """`struct sched_attr` of Linux 3.14."""

    _fields_ = (
        ("size", ctypes.c_uint32),
        ("policy", ctypes.c_uint32),
        ("flags", ctypes.c_uint64),
        ("nice", ctypes.c_int32),
        ("priority", ctypes.c_uint32),
        ("runtime", ctypes.c_uint64),
        ("deadline", ctypes.c_uint64),
        ("period", ctypes.c_uint64),
    )


def lower_oom_score() -> None:
    """Makes this process a last choice for the OOM killer, if permitted."""
    path = "/proc/self/oom_score_adj"
    with suppress(OSError):
        write_kernel_file(path, str(min(OOM_SCORE_ADJ, int(read_kernel_file(path)))))


def raise_priority() -> bool:
    """Requests real-time scheduling, falling back to a short time slice.

    Returns:
        Whether real-time scheduling is active. The fallback helps only while CPU use is low.
    """
    with suppress(OSError):
        os.setsid()  # Autogroup scheduling divides CPU time between sessions.
    if os.sched_getscheduler(0) in (os.SCHED_FIFO, os.SCHED_RR):
        return True  # Keep the user's real-time policy.
    try:
        policy = os.SCHED_RR | os.SCHED_RESET_ON_FORK
        os.sched_setscheduler(0, policy, os.sched_param(os.sched_get_priority_min(os.SCHED_RR)))
        return True
    except OSError:
        number = _SCHED_SETATTR.get(os.uname().machine)
        if number is not None:
            nice = os.getpriority(os.PRIO_PROCESS, 0)
            attributes = _Attributes(ctypes.sizeof(_Attributes), nice=nice, runtime=SLICE_NS)
            _SYSCALL(number, 0, ctypes.byref(attributes), 0)
        return False
