"""The Linux capabilities that an unprivileged daemon may hold, mainly for the kernel scheduler."""

from __future__ import annotations

import ctypes
import re
from pathlib import Path
from typing import Final

CAP_SYS_ADMIN: Final = 21
CAP_SYS_RESOURCE: Final = 24
CAP_PERFMON: Final = 38
CAP_BPF: Final = 39
PR_CAP_AMBIENT: Final = 47
_PR_CAP_AMBIENT_LOWER: Final = 3
_PR_CAP_AMBIENT_CLEAR_ALL: Final = 4


def may_load_bpf(status: str) -> bool:
    """Returns whether a process can load the scheduler, given its `/proc/PID/status`."""
    held = _effective_set(status)
    masks = (1 << CAP_SYS_ADMIN, (1 << CAP_BPF) | (1 << CAP_PERFMON))
    return any(held & mask == mask for mask in masks)


def may_use_reserved_blocks() -> bool:
    """Returns whether this process can write to the blocks that a file system keeps for root."""
    status = Path("/proc/self/status").read_text(errors="replace")
    return bool(_effective_set(status) & (1 << CAP_SYS_RESOURCE))


def _effective_set(status: str) -> int:
    match = re.search(r"^CapEff:\s*([0-9a-f]+)$", status, re.MULTILINE)
    return int(match[1], 16) if match else 0


def withhold_from_children() -> None:
    """Removes CAP_BPF and CAP_PERFMON from the ambient set, which jobs would inherit.

    The calling thread keeps both capabilities. Call this before starting other threads.
    """
    for capability in (CAP_BPF, CAP_PERFMON):
        _change_ambient_set(_PR_CAP_AMBIENT_LOWER, capability)


def withhold_all_from_children() -> None:
    """Like `withhold_from_children`, but for every capability."""
    _change_ambient_set(_PR_CAP_AMBIENT_CLEAR_ALL, 0)


def _change_ambient_set(operation: int, capability: int) -> None:
    arguments = map(ctypes.c_ulong, (operation, capability, 0, 0))
    if ctypes.CDLL(None, use_errno=True).prctl(PR_CAP_AMBIENT, *arguments):
        raise OSError(ctypes.get_errno(), "failed to change the ambient capabilities")
