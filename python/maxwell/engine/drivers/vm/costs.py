"""Estimates what the runner's own work costs, so that a VM can set funds aside for it.

The runner is billed and frozen with its job. The figures allow for emulation on a busy host.
CPU time is valued at the last price that the VM paid. The real cost of a copy depends on the number
of files and on the processor.
"""

from __future__ import annotations

from typing import Final

from maxwell.engine.core.clock import EPOCH_NS
from maxwell.market.rent import TAX_PER_KIB, rent_per_second
from maxwell.units import PPM

SHUTDOWN_CPU_NS: Final = 500_000_000
"""CPU time to deliver a warning, run a short signal handler and copy a few MiB of files back."""
SHUTDOWN_RENT_S: Final = 5
SYNC_CPU_NS: Final = 600_000_000
"""CPU time to sync files before a snapshot, while the guest runs. Measured: 0.05 to 0.5 s."""
SNAPSHOT_CPU_NS: Final = 100_000_000
"""CPU time to write or restore a snapshot, apart from the guest's memory."""
SNAPSHOT_NS_PER_BYTE: Final = 4
"""CPU time to write and hash each resident byte. Measured: 0.4 s for 173 MiB, 1.8 s for 465."""
DUMP_NS_PER_BYTE: Final = 3
"""CPU time for each byte of RAM under Firecracker, which writes all of it. Writing and scanning
zeros took 1.5 ns; the rest allows for the monitor's page faults."""


def shutdown_credits(memory_bytes: int, power_mw: int, cores: int, price_ppm: int = PPM) -> int:
    """Returns the cost of an orderly exit after a warning: CPU time, rent and erasure tax.

    >>> shutdown_credits(180 << 20, 1_200, cores=1)
    1827280
    """
    cpu = _credits(SHUTDOWN_CPU_NS + cores * EPOCH_NS, power_mw, price_ppm)
    return (
        cpu + SHUTDOWN_RENT_S * rent_per_second(memory_bytes) + TAX_PER_KIB * (memory_bytes >> 10)
    )


def snapshot_credits(
    memory_bytes: int, dumped_bytes: int, power_mw: int, price_ppm: int = PPM
) -> int:
    """Returns the cost of writing a VM to disk. Restoring it costs no more.

    >>> [snapshot_credits(150 << 20, dumped, 3_200) // 10**6 for dumped in (0, 10 << 30)]
    [2, 105]
    """
    cpu_ns = SNAPSHOT_NS_PER_BYTE * memory_bytes + DUMP_NS_PER_BYTE * dumped_bytes
    return _credits(SNAPSHOT_CPU_NS + cpu_ns, power_mw, price_ppm)


def sync_credits(power_mw: int, price_ppm: int = PPM) -> int:
    """Returns the cost of copying a VM's changed files back before its snapshot."""
    return _credits(SYNC_CPU_NS, power_mw, price_ppm)


def _credits(cpu_ns: int, power_mw: int, price_ppm: int) -> int:
    return cpu_ns * power_mw * max(PPM, price_ppm) // (1_000_000 * PPM)
