"""The charges for a process and its memory: rent for each second, and the erasure tax."""

from typing import Final

RENT_PER_PROCESS: Final = 2_000
"""Credits per second for each live process."""
RENT_PER_MIB: Final = 400
"""Credits per second for each MiB of resident memory."""
TAX_PER_KIB: Final = 4
"""The erasure tax in credits, equal to `BOND_PER_KIB` in crates/kernel/src/purse.rs."""


def rent_per_second(memory_bytes: int, processes: int = 1) -> int:
    """Returns the rent of processes with this much resident memory, in credits per second."""
    return processes * RENT_PER_PROCESS + (RENT_PER_MIB * memory_bytes >> 20)
