"""Per-second charges (rent) for each running process and its resident memory."""

from typing import Final

RENT_PER_PROCESS: Final = 2_000
"""Credits per second for each live process."""
RENT_PER_MIB: Final = 400
"""Credits per second for each MiB of resident memory."""


def rent_per_second(memory_bytes: int) -> int:
    """Returns the rent of a process with this much resident memory, in credits per second."""
    return RENT_PER_PROCESS + (RENT_PER_MIB * memory_bytes >> 20)
