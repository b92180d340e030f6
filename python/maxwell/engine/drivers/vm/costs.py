"""Estimates what the runner's own work costs, so that a VM can set funds aside for it.

The runner is billed and frozen with its job. The figures allow for emulation on a busy host.
"""

from __future__ import annotations

from typing import Final

from maxwell.units import PPM

SHUTDOWN_CPU_NS: Final = 500_000_000
"""CPU time to deliver a warning, run a short signal handler and copy a few MiB of files back."""
SNAPSHOT_CPU_NS: Final = 400_000_000
"""CPU time to write or restore a snapshot, apart from the guest's memory."""
SNAPSHOT_NS_PER_BYTE: Final = 2
"""CPU time to write and hash each resident byte."""


def shutdown_credits(power_mw: int, price_ppm: int = PPM) -> int:
    """Returns the cost of an orderly exit after a warning.

    >>> shutdown_credits(5_000)
    2500000
    """
    return _credits(SHUTDOWN_CPU_NS, power_mw, price_ppm)


def snapshot_credits(memory_bytes: int, power_mw: int, price_ppm: int = PPM) -> int:
    """Returns the cost of writing a VM to disk. Restoring it costs no more."""
    return _credits(SNAPSHOT_CPU_NS + SNAPSHOT_NS_PER_BYTE * memory_bytes, power_mw, price_ppm)


def _credits(cpu_ns: int, power_mw: int, price_ppm: int) -> int:
    return cpu_ns * power_mw * max(PPM, price_ppm) // (1_000_000 * PPM)
