"""Checks the image's processor microcode and network firmware."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.errors import VmError
from maxwell.runtimes.vm.images.chroot import run_in_tree

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

NETWORK_DRIVERS: Final = ("bnx2", "bnx2x", "cxgb4", "ice", "nfp", "qed", "r8152", "r8169", "tg3")
"""The drivers of common network cards that load firmware from a file."""
_PER_MODEL_DRIVERS: Final = ("nfp", "r8152", "r8169")
"""These name a file for each model, and Debian never has all of them."""
_FIRMWARE: Final = "usr/lib/firmware"
_MICROCODE: Final = {
    "AMD": ("amd-ucode", "kernel/x86/microcode/AuthenticAMD.bin"),
    "Intel": ("intel-ucode", "kernel/x86/microcode/GenuineIntel.bin"),
}
"""Each vendor's directory of updates, and the file that Linux reads from the initramfs."""
_CPIO_MAGIC: Final = b"070701"
_CPIO_HEADER_BYTES: Final = 110


def early_files(initrd: bytes) -> dict[str, bytes]:
    """Returns the files in the uncompressed archives at the start of an initramfs."""
    files: dict[str, bytes] = {}
    at = 0  # A cpio header has a file's size at byte 54, and its name's size at 94, in hexadecimal.
    while initrd.startswith(_CPIO_MAGIC, at):
        size, name_size = (int(initrd[at + field : at + field + 8], 16) for field in (54, 94))
        at += _CPIO_HEADER_BYTES
        name = initrd[at : at + name_size - 1].decode(errors="replace")
        at = (at + name_size + 3) & ~3
        files[name] = initrd[at : at + size]
        at += size
        while initrd.startswith(b"\0", at):
            at += 1
    return files


def missing_microcode(root: Path, initrd: bytes) -> list[str]:
    """Describes the microcode that is not installed in the tree.

    Raises:
        VmError: MX2104 if installed microcode is not in the initramfs. Debian's hooks do not fail.
    """
    files = early_files(initrd)
    missing: list[str] = []
    for vendor, (directory, name) in _MICROCODE.items():
        updates = {path.read_bytes() for path in (root / _FIRMWARE / directory).glob("*")}
        if not updates:
            missing.append(f"{vendor} microcode")
        # Intel's files overlap, and its tool removes the duplicates.
        elif 2 * len(files.get(name, b"")) < sum(map(len, updates)):
            raise VmError(
                f"cannot build a node image: the initramfs lacks microcode for {vendor} processors",
                code="MX2104",
                hint="check the free disk space and memory, then build with --refresh",
            )
    return missing


def requested_firmware(root: Path, release: str) -> dict[str, list[str]]:
    """Returns the files that the kernel module of each of `NETWORK_DRIVERS` names."""
    requested: dict[str, list[str]] = {driver: [] for driver in NETWORK_DRIVERS}
    for driver, names in requested.items():
        argv = ["modinfo", "--set-version", release, "--field", "firmware", driver]
        run_in_tree(
            root, argv, f"inspect the {driver} driver", read_only=True, on_line=names.append
        )
    return requested


def missing_firmware(root: Path, requested: Mapping[str, Sequence[str]]) -> list[str]:
    """Describes the drivers whose firmware is not installed in the tree."""
    missing: list[str] = []
    for driver, names in requested.items():
        absent = [name for name in names if not _is_installed(root, name)]
        if absent and (driver not in _PER_MODEL_DRIVERS or len(absent) == len(names)):
            more = f" and {len(absent) - 1} more" if len(absent) > 1 else ""
            missing.append(f"firmware for {driver} network cards ({absent[0]}{more})")
    return missing


def _is_installed(root: Path, name: str) -> bool:
    return any((root / _FIRMWARE / f"{name}{suffix}").is_file() for suffix in ("", ".xz", ".zst"))
