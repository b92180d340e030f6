"""Tells code whether it runs inside the outer guest."""

from pathlib import Path
from typing import Final

KERNEL_MARKER: Final = "maxwell.outer_guest=1"


def in_outer_guest() -> bool:
    return KERNEL_MARKER in Path("/proc/cmdline").read_text().split()
