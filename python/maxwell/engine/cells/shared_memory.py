"""Allocates the shared memory in which cells publish usage and allocate cores."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell._native import KernelError, Slots
from maxwell.errors import MaxwellError

if TYPE_CHECKING:
    from pathlib import Path

_CORE_BYTES: Final = 64
"""The size of a core's entry in `crates/kernel/src/shared_cores.rs`."""


def create_slots(path: Path, capacity: int) -> Slots:
    """Creates the memory-mapped file that holds each process's usage counters and balances.

    Raises:
        MaxwellError: MX1901 if shared memory cannot be allocated.
    """
    try:
        return Slots.create(str(path), capacity)
    except KernelError as error:
        raise _allocation_error(error.args[-1]) from error


def create_core_file(path: Path, cores: int) -> None:
    """Creates the file through which Wasm guests bid against commands for `cores` cores.

    Raises:
        MaxwellError: MX1901 if shared memory cannot be allocated.
    """
    try:
        path.write_bytes(bytes(_CORE_BYTES * cores))
    except OSError as error:
        raise _allocation_error(str(error.strerror)) from error


def _allocation_error(reason: str) -> MaxwellError:
    return MaxwellError(
        f"failed to allocate shared memory for usage counters: {reason}",
        code="MX1901",
        hint="free up space in /dev/shm; each process requires 640 bytes",
    )
