"""Writes a disk image, replaces the root of one, or exports the files for updating a disk."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from maxwell.errors import VmError
from maxwell.node_image.build.output import (
    atomic_output,
    copy_file,
    copy_range,
    output_errors,
    resolve_output,
)
from maxwell.node_image.build.partitions import (
    BOOT_LABEL,
    ROOT_LABEL,
    Partition,
    create_partition_table,
    read_partitions,
)
from maxwell.node_image.build.root import ROOT_NAME
from maxwell.runtimes.vm.images.tools import run_tool
from maxwell.units import format_bytes

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.node_image.build.config_files import ConfigFiles
    from maxwell.node_image.build.root import RootFiles

MIB: Final = 1 << 20
GIB: Final = 1 << 30
BOOT_BYTES: Final = 256 * MIB
STATE_BYTES_MIN: Final = GIB
STATE_BYTES_DEFAULT: Final = 3 * GIB
_TABLE_BYTES: Final = 2 * MIB
"""The partition table and its backup, with alignment."""
_BOOT_FILE: Final = "boot.vfat"


def plan_sizes(root_file_bytes: int, size_bytes: int | None) -> tuple[int, int]:
    """Returns the sizes of the image and its root partition, in which the root can double."""
    root_bytes = _round_up(2 * root_file_bytes, GIB)
    fixed_bytes = _TABLE_BYTES + BOOT_BYTES + root_bytes
    if size_bytes is None:
        return fixed_bytes + STATE_BYTES_DEFAULT, root_bytes
    if size_bytes < (minimum := fixed_bytes + STATE_BYTES_MIN):
        raise VmError(
            f"--size {format_bytes(size_bytes)} is too small for the system and its state",
            code="MX2213",
            hint=f"use --size {_round_up(minimum, GIB) // GIB}GiB or more; the file is sparse",
        )
    return _round_up(size_bytes, MIB), root_bytes


def write_image(
    output: Path, files: RootFiles, staging: Path, *, size_bytes: int | None, config: ConfigFiles
) -> None:
    """Writes a new image. The space after the root becomes the state partition at first boot."""
    size_bytes, root_bytes = plan_sizes(files.root.stat().st_size, size_bytes)
    table = create_partition_table(
        files.tree, staging, size_bytes=size_bytes, boot_bytes=BOOT_BYTES, root_bytes=root_bytes
    )
    argv = ["mkfs.vfat", "-C", "-F", "32", "-n", "MAXWELL", _BOOT_FILE, str(BOOT_BYTES // 1024)]
    run_tool(argv, "format the boot partition", cwd=staging)
    _copy_boot_files(files.boot, config, staging)
    with atomic_output(output) as target:
        os.ftruncate(target, size_bytes)
        copy_file(table, target)
        partitions = read_partitions(target)
        copy_file(staging / _BOOT_FILE, target, partitions[BOOT_LABEL].offset_bytes)
        copy_file(files.root, target, partitions[ROOT_LABEL].offset_bytes)


def check_updatable(path: Path, image: int, size_bytes: int | None) -> tuple[Partition, Partition]:
    """Returns the boot and root partitions of an image that can be updated."""
    partitions = read_partitions(image)
    boot, root = partitions.get(BOOT_LABEL), partitions.get(ROOT_LABEL)
    old_bytes = os.fstat(image).st_size
    if boot is None or root is None or _end(boot) > root.offset_bytes:
        raise VmError(
            f"cannot update {path}: it is not a raw Maxwell node image",
            code="MX2211",
            hint="check the file name; convert other formats with `qemu-img convert -O raw`",
        )
    if any(_end(partition) > old_bytes for partition in partitions.values()):
        raise VmError(
            f"cannot update {path}: the file is truncated",
            code="MX2211",
            hint="copy the whole image again",
        )
    if size_bytes is not None and size_bytes < old_bytes:
        raise VmError(
            f"cannot shrink {path} from {format_bytes(old_bytes)} to {format_bytes(size_bytes)}",
            code="MX2213",
            hint="omit --size to keep the size",
        )
    return boot, root


def update_image(
    path: Path,
    image: int,
    files: RootFiles,
    staging: Path,
    *,
    size_bytes: int | None,
    config: ConfigFiles,
) -> None:
    """Replaces the root and the kernel in a copy of an image, which then replaces the image.

    Args:
        image: the locked descriptor of `path`.
        config: files to add to the boot partition, whose other files are kept.
    """
    boot, root = check_updatable(path, image, size_bytes)
    if (needed := files.root.stat().st_size) > root.size_bytes:
        raise VmError(
            f"cannot update {path}: the new root needs {format_bytes(needed)}, and its partition "
            f"has {format_bytes(root.size_bytes)}",
            code="MX2213",
            hint="use fewer --package and --extra options",
        )
    with (staging / _BOOT_FILE).open("wb") as file:
        file.truncate(boot.size_bytes)
        copy_range(image, *boot, file.fileno(), 0)
    _copy_boot_files(files.boot, config, staging)
    old_bytes = os.fstat(image).st_size
    with atomic_output(path) as target:
        os.ftruncate(target, _round_up(size_bytes, MIB) if size_bytes else old_bytes)
        kept = [(0, boot.offset_bytes), (_end(boot), root.offset_bytes), (_end(root), old_bytes)]
        for start, end in kept:
            copy_range(image, start, end - start, target, start)
        copy_file(staging / _BOOT_FILE, target, boot.offset_bytes)
        copy_file(files.root, target, root.offset_bytes)


def export_root(directory: Path, files: RootFiles) -> None:
    """Writes the root file system and the boot files, without a configuration file."""
    sources = {f"boot/{x.relative_to(files.boot)}": x for x in files.boot.rglob("*") if x.is_file()}
    for name, source in {ROOT_NAME: files.root, **sources}.items():
        with output_errors(directory / name):
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
        with atomic_output(resolve_output(directory / name)) as target:
            os.fchmod(target, 0o644)
            os.ftruncate(target, source.stat().st_size)
            copy_file(source, target)


def _copy_boot_files(boot: Path, config: ConfigFiles, staging: Path) -> None:
    (staging / "config").mkdir()
    for name, data in config.items():
        (staging / "config" / name).write_bytes(data)
    sources = sorted([*boot.iterdir(), *(staging / "config").iterdir()])
    # mtools gives `@@` and `:` in paths a meaning, so all paths are relative.
    names = [path.relative_to(staging) for path in sources]
    run_tool(
        ["mcopy", "-s", "-Q", "-o", "-i", _BOOT_FILE, *names, "::"],
        "write the boot partition",
        hint="the boot partition may be full or damaged",
        cwd=staging,
    )


def _end(partition: Partition) -> int:
    return partition.offset_bytes + partition.size_bytes


def _round_up(value: int, unit: int) -> int:
    return -(-value // unit) * unit
