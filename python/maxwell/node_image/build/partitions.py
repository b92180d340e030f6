"""Creates and reads the image's GPT partition table."""

from __future__ import annotations

import os
import struct
import zlib
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.runtimes.vm.images.chroot import run_in_tree

if TYPE_CHECKING:
    from pathlib import Path

BOOT_LABEL: Final = "maxwell-boot"
ROOT_LABEL: Final = "maxwell-root"
STATE_LABEL: Final = "maxwell-state"
"""The node creates this partition at its first boot; see system/usr/lib/repart.d."""
_SECTOR_BYTES: Final = 512
_ENTRIES_BYTES_MAX: Final = 1 << 20
"""The usual table has 128 entries of 128 bytes."""


class Partition(NamedTuple):
    """A partition's position in the image."""

    offset_bytes: int
    size_bytes: int


def create_partition_table(
    tree: Path, staging: Path, *, size_bytes: int, boot_bytes: int, root_bytes: int
) -> Path:
    """Returns a sparse disk image with empty boot and root partitions.

    Args:
        tree: the root whose systemd-repart to run.
    """
    directory = staging / "repart"
    directory.mkdir()
    partitions = [("esp", BOOT_LABEL, boot_bytes), ("root-x86-64", ROOT_LABEL, root_bytes)]
    for index, (kind, label, size) in enumerate(partitions):
        (directory / f"{index}.conf").write_text(
            f"[Partition]\nType={kind}\nLabel={label}\nSizeMinBytes={size}\nSizeMaxBytes={size}\n"
        )
    argv = ["systemd-repart", "--definitions=/mnt", "--empty=create", f"--size={size_bytes}"]
    argv += ["--seed=random", "--offline=yes", "--dry-run=no", "/mnt/disk"]
    run_in_tree(
        tree, argv, "partition the image", read_only=True, options=["--bind", directory, "/mnt"]
    )
    return directory / "disk"


def read_partitions(descriptor: int) -> dict[str, Partition]:
    """Returns the partitions by label, or nothing if the file has no valid partition table."""
    size_bytes = os.fstat(descriptor).st_size
    for sector in (1, max(1, size_bytes // _SECTOR_BYTES - 1)):  # the primary and the backup
        if (partitions := _read_table(descriptor, sector, size_bytes)) is not None:
            return partitions
    return {}


def _read_table(descriptor: int, sector: int, size_bytes: int) -> dict[str, Partition] | None:
    """Parses one copy of the table. See section 5.3 of the UEFI specification."""
    header = os.pread(descriptor, _SECTOR_BYTES, sector * _SECTOR_BYTES)
    if len(header) < _SECTOR_BYTES or not header.startswith(b"EFI PART"):
        return None
    header_bytes, header_crc = struct.unpack_from("<II", header, 12)
    start, count, entry_bytes, entries_crc = struct.unpack_from("<QIII", header, 72)
    if (
        zlib.crc32(header[:16] + bytes(4) + header[20:header_bytes]) != header_crc
        or entry_bytes < 128
        or count * entry_bytes > _ENTRIES_BYTES_MAX
        or start * _SECTOR_BYTES > size_bytes
    ):
        return None
    entries = os.pread(descriptor, count * entry_bytes, start * _SECTOR_BYTES)
    if len(entries) != count * entry_bytes or zlib.crc32(entries) != entries_crc:
        return None
    partitions: dict[str, Partition] = {}
    for offset in range(0, len(entries), entry_bytes):
        kind, first, last, name = struct.unpack_from("<16s16xQQ8x72s", entries, offset)
        if any(kind):
            label = name.decode("utf-16-le", errors="replace").partition("\0")[0]
            partitions[label] = Partition(first * _SECTOR_BYTES, (last + 1 - first) * _SECTOR_BYTES)
    return partitions
