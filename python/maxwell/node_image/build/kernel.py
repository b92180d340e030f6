"""Checks the image's kernel, and builds its initramfs."""

from __future__ import annotations

import re
import shutil
from typing import TYPE_CHECKING, Final

from maxwell.errors import VmError
from maxwell.node_image.build.cache import cached_stage
from maxwell.vm.images.chroot import run_in_tree

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.vm.spec import Progress

REQUIRED_OPTIONS: Final = (
    "SCHED_CLASS_EXT",
    "DEBUG_INFO_BTF",
    "INTEL_RAPL",
    "HWMON",
    "SENSORS_CORETEMP",
    "SENSORS_K10TEMP",
    "KVM_INTEL",
    "KVM_AMD",
    "EFI_STUB",
    "EROFS_FS",
    "EXT4_FS",
    "BLK_DEV_NVME",
    "SATA_AHCI",
    "USB_STORAGE",
    "VIRTIO_BLK",
)

_SETTINGS: Final = "MODULES=list\nBUSYBOX=n\nCOMPRESS=zstd\nRESUME=none\nFSTYPE=erofs\n"
_HOOK: Final = """#!/bin/sh
[ "$1" = prereqs ] && exit
. /usr/share/initramfs-tools/hook-functions
auto_add_modules base ata block mmc scsi usb_storage
manual_add_modules erofs
"""
"""Adds all storage drivers. `MODULES=most` would also add network drivers and file systems."""
_MICROCODE: Final = {
    "AMD64UCODE_INITRAMFS": "early",
    "IUCODE_TOOL_INITRAMFS": "early",
    "IUCODE_TOOL_SCANCPUS": "no",
}
"""By default, only the microcode for the build machine's processor is included."""


def check_kernel_config(release: str, config: str) -> None:
    """Raises MX2212 if a kernel lacks a feature that a node needs."""
    enabled = set(re.findall(r"^CONFIG_(\w+)=[ym]$", config, re.MULTILINE))
    if missing := [f"CONFIG_{name}" for name in REQUIRED_OPTIONS if name not in enabled]:
        raise VmError(
            f"cannot build a node image: Linux {release} lacks {', '.join(missing)}",
            code="MX2212",
            hint="check that the Debian mirror is up to date, then build with --refresh",
        )


def kernel_files(packages: Path, progress: Progress) -> Path:
    """Returns a cached directory with `vmlinuz` and `initrd` for a package tree."""
    root = packages / "root"

    def build(result: Path) -> None:
        release = max(path.name for path in (root / "usr/lib/modules").iterdir())
        check_kernel_config(release, (root / f"boot/config-{release}").read_text())
        progress(f"building the initramfs for Linux {release}")
        shutil.copyfile(root / f"boot/vmlinuz-{release}", result / "vmlinuz")
        settings = result / "settings"
        for name in ("hooks", "scripts", "conf.d"):
            (settings / name).mkdir(parents=True)
        (settings / "initramfs.conf").write_text(_SETTINGS)
        (settings / "hooks/storage").write_text(_HOOK)
        (settings / "hooks/storage").chmod(0o755)
        run_in_tree(
            root,
            ["mkinitramfs", "-d", "/mnt/settings", "-o", "/mnt/initrd", release],
            "build the initramfs",
            read_only=True,
            options=["--bind", result, "/mnt", "--tmpfs", "/tmp", "--tmpfs", "/var/tmp"],  # noqa: S108
            environ=_MICROCODE,
        )
        shutil.rmtree(settings)

    return cached_stage("kernel", [packages.name, _SETTINGS, _HOOK, *_MICROCODE], build, progress)
