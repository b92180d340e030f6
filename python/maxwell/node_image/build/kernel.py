"""Checks the image's kernel, and builds its initramfs."""

from __future__ import annotations

import logging
import re
import shutil
from typing import TYPE_CHECKING, Final

from maxwell.errors import VmError
from maxwell.node_image.build.cache import cached_stage
from maxwell.node_image.build.firmware import (
    NETWORK_DRIVERS,
    missing_firmware,
    missing_microcode,
    requested_firmware,
)
from maxwell.runtimes.vm.images.chroot import run_in_tree

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.runtimes.vm.spec import Progress

REQUIRED_OPTIONS: Final = (
    "SCHED_CLASS_EXT",
    "DEBUG_INFO_BTF",
    "INTEL_RAPL",
    "HWMON",
    "SENSORS_CORETEMP",
    "SENSORS_K10TEMP",
    "WATCHDOG_CORE",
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
_BANNER: Final = """#!/bin/sh
[ "$1" = prereqs ] || echo "<3>Maxwell is starting" >/dev/kmsg
"""
"""Gives an early sign of life on every console. `quiet` hides lower priorities."""
_MICROCODE: Final = {
    "amd64-microcode": "AMD64UCODE_INITRAMFS=early\n",
    "intel-microcode": "IUCODE_TOOL_INITRAMFS=early\nIUCODE_TOOL_SCANCPUS=no\n",
}
"""Files for /etc/default. Without them, only the build machine's microcode is included."""
_log = logging.getLogger(__name__)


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
    """Returns a cached directory with `vmlinuz` and `initrd` for a package tree.

    Logs a warning if the tree lacks microcode or network firmware.
    """
    root = packages / "root"

    def build(result: Path) -> None:
        release = max(path.name for path in (root / "usr/lib/modules").iterdir())
        check_kernel_config(release, (root / f"boot/config-{release}").read_text())
        progress(f"building the initramfs for Linux {release}")
        shutil.copyfile(root / f"boot/vmlinuz-{release}", result / "vmlinuz")
        settings = result / "settings"
        for name in ("hooks", "scripts/init-top", "conf.d", "default"):
            (settings / name).mkdir(parents=True)
        (settings / "initramfs.conf").write_text(_SETTINGS)
        for name, text in (("hooks/storage", _HOOK), ("scripts/init-top/banner", _BANNER)):
            (settings / name).write_text(text)
            (settings / name).chmod(0o755)
        for name, text in _MICROCODE.items():
            (settings / "default" / name).write_text(text)
        mounts = ["--bind", result, "/mnt", "--ro-bind", settings / "default", "/etc/default"]
        run_in_tree(
            root,
            ["mkinitramfs", "-d", "/mnt/settings", "-o", "/mnt/initrd", release],
            "build the initramfs",
            read_only=True,
            options=[*mounts, "--tmpfs", "/tmp", "--tmpfs", "/var/tmp"],  # noqa: S108
        )
        shutil.rmtree(settings)
        missing = missing_microcode(root, (result / "initrd").read_bytes())
        missing += missing_firmware(root, requested_firmware(root, release))
        (result / "missing").write_text(", ".join(missing))

    inputs = [packages.name, _SETTINGS, _HOOK, _BANNER, *_MICROCODE.values(), *NETWORK_DRIVERS]
    files = cached_stage("kernel", inputs, build, progress)
    if gaps := (files / "missing").read_text():
        _log.warning(
            "the image lacks %s; check that the mirror has non-free-firmware and build with "
            "--refresh, or add packages with --package",
            gaps,
        )
    return files
