"""Allocates the shared memory in which cells publish their processes' usage."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell._native import KernelError, Slots
from maxwell.errors import MaxwellError

if TYPE_CHECKING:
    from pathlib import Path


def create_slots(path: Path, capacity: int) -> Slots:
    """Creates the memory-mapped file that holds each process's usage counters and balances.

    Raises:
        MaxwellError: MX1901 if shared memory cannot be allocated.
    """
    try:
        return Slots.create(str(path), capacity)
    except KernelError as error:
        raise MaxwellError(
            f"failed to allocate shared memory for usage counters: {error.args[-1]}",
            code="MX1901",
            hint="free up space in /dev/shm; each process requires 640 bytes",
        ) from error
