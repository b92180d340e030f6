"""Stores Firecracker's memory snapshots without their blocks of zeros.

Firecracker writes and maps a file as large as the guest's RAM, most of which is usually unused. A
template stores it as a sparse file, so that VMs map it directly and share its pages. A checkpoint
is packed instead, because it is hashed and may be sent to another node: `memory` holds only the
non-zero blocks, and `blocks` has one byte per block of RAM, which is 1 if that block is stored.
"""

from __future__ import annotations

import os
import re
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.vm.checkpoint import corrupt_snapshot

if TYPE_CHECKING:
    from pathlib import Path
    from typing import BinaryIO

MEMORY: Final = "memory"
BLOCK_MAP: Final = "blocks"
BLOCK_BYTES: Final = 64 << 10
_ZEROS: Final = bytes(BLOCK_BYTES)


def store(source: BinaryIO, size_bytes: int, directory: Path, *, pack: bool) -> None:
    """Copies a memory file into a snapshot directory, packed or sparse."""
    block_map = bytearray()
    with (directory / MEMORY).open("xb") as target:
        for offset in range(0, size_bytes, BLOCK_BYTES):
            block = os.pread(source.fileno(), BLOCK_BYTES, offset)
            if len(block) < BLOCK_BYTES:
                raise OSError(0, "Firecracker wrote an incomplete memory file")
            block_map.append(block != _ZEROS)
            if block_map[-1]:
                if not pack:
                    target.seek(offset)
                target.write(block)
        if not pack:
            target.truncate(size_bytes)
    if pack:
        (directory / BLOCK_MAP).write_bytes(block_map)


def is_packed(directory: Path) -> bool:
    return (directory / BLOCK_MAP).exists()


def unpack(directory: Path, target: BinaryIO, size_bytes: int) -> None:
    """Expands a packed snapshot into an empty file, leaving holes for the blocks of zeros.

    Raises:
        VmError: MX2105 if the snapshot does not describe `size_bytes` of memory.
    """
    with (directory / BLOCK_MAP).open("rb") as file:
        block_map = file.read(size_bytes // BLOCK_BYTES + 1)
    with (directory / MEMORY).open("rb") as source:
        expected = (size_bytes, os.fstat(source.fileno()).st_size)
        if (len(block_map) * BLOCK_BYTES, block_map.count(1) * BLOCK_BYTES) != expected:
            raise corrupt_snapshot(directory, f"{BLOCK_MAP} does not match the VM's memory")
        target.truncate(size_bytes)
        for run in re.finditer(b"\x01+", block_map):
            target.seek(run.start() * BLOCK_BYTES)
            remaining = len(run[0]) * BLOCK_BYTES
            while remaining:
                if not (count := os.sendfile(target.fileno(), source.fileno(), None, remaining)):
                    raise corrupt_snapshot(directory, f"{MEMORY} is incomplete")
                remaining -= count
