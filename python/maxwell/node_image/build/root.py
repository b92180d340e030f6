"""Assembles the root file system and the files of the boot partition.

The Debian packages and the Python dependencies come from cached directories, which `_link_tree`
merges with hard links. A file in the tree must therefore be replaced, and never modified in place.
"""

from __future__ import annotations

import os
import shutil
import stat
import uuid
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.node_image.build.kernel import kernel_files
from maxwell.node_image.build.packages import package_tree
from maxwell.node_image.build.python_environment import (
    PREFIX,
    dependency_environment,
    install_maxwell,
)
from maxwell.node_image.runtime.layout import CONFIG_FILE
from maxwell.runtimes.vm.images.chroot import run_in_tree
from maxwell.runtimes.vm.images.erofs import write_erofs
from maxwell.runtimes.vm.images.kernel import ensure_kernel, index_name
from maxwell.runtimes.vm.images.names import DEFAULT_NAME
from maxwell.runtimes.vm.images.store import name_link, resolve_image
from maxwell.util.file_trees.archive.directory_walk import remove_tree

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.runtimes.vm.spec import Progress

ROOT_NAME: Final = "root.erofs"
LOADER_ENTRY: Final = "loader/entries/maxwell.conf"
KERNEL_ARGUMENTS: Final = (
    "ro",
    "rootfstype=erofs",
    "gpt",  # falls back to the backup partition table if a power cut damaged the primary one
    "fsck.repair=yes",
    "panic=10",  # also reboots instead of opening a shell in the initramfs
    "systemd.gpt_auto=no",
    "systemd.getty_auto=no",
    "systemd.ssh_auto=no",
    "console=ttyS0,115200",
    "console=tty0",
    "quiet",
)
_OVERLAYS: Final = (Path(__file__).parent / "system", Path(__file__).parents[1] / "rootfs")
_MICROVM_STORE: Final = "usr/share/maxwell/vm"
_REMOVED: Final = (
    "etc/apt",  # these sources existed only during the build
    "initrd.img*",
    "vmlinuz*",
    "boot/*",
    "dev/*",
    "etc/ssh/ssh_host_*",  # each node generates its own key
    "etc/systemd/system/ssh*",
    "etc/systemd/system/multi-user.target.wants/ssh*",
    "etc/systemd/system/getty.target.wants",
    "etc/systemd/system/*.wants/apt-*",
    "etc/systemd/system/*.wants/dpkg-*",
    "etc/systemd/system/*.wants/e2scrub*",
    "var/*",
)
_LOGIN_UNITS: Final = (
    "getty@",
    "serial-getty@",
    "console-getty",
    "getty-static",
    "ssh",
    "ssh.socket",
)
_SYSTEM_UNITS: Final = ("systemd-networkd", "systemd-resolved", "systemd-timesyncd")


class RootFiles(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of an image that an update replaces."""

    root: Path
    """The root file system."""
    tree: Path
    """The directory from which `root` was made."""
    boot: Path
    """A directory with the boot loader, the kernel and the initramfs."""


def build_root(
    staging: Path,
    *,
    packages: Sequence[str],
    requirements: Sequence[str],
    refresh: bool,
    progress: Progress,
) -> RootFiles:
    base = package_tree(packages, progress, refresh=refresh)
    kernel = kernel_files(base, progress)
    environment = dependency_environment(base, requirements, progress)
    tree = staging / "tree"
    _link_tree(base / "root", tree)
    _link_tree(environment, tree / PREFIX.lstrip("/"))
    # The programs in `_configure` could modify a file in place, and with it the cache.
    remove_tree(tree / "etc")
    shutil.copytree(base / "root/etc", tree / "etc", symlinks=True)
    _add_microvm_store(tree / _MICROVM_STORE, progress)
    install_maxwell(tree, progress)
    _configure(tree)
    progress("writing the root file system")
    root_uuid = uuid.uuid4()
    write_erofs(tree, staging / ROOT_NAME, str(root_uuid))
    boot = staging / "boot"
    for name, data in {
        "EFI/BOOT/BOOTX64.EFI": (
            tree / "usr/lib/systemd/boot/efi/systemd-bootx64.efi"
        ).read_bytes(),
        "linux/vmlinuz": (kernel / "vmlinuz").read_bytes(),
        "linux/initrd": (kernel / "initrd").read_bytes(),
        # With a hidden menu, noise on a serial port would open it and stop the boot.
        "loader/loader.conf": b"timeout menu-disabled\neditor no\n",
        LOADER_ENTRY: loader_entry(root_uuid).encode(),
    }.items():
        (boot / name).parent.mkdir(parents=True, exist_ok=True)
        (boot / name).write_bytes(data)
    return RootFiles(root=staging / ROOT_NAME, tree=tree, boot=boot)


def loader_entry(root_uuid: uuid.UUID) -> str:
    """Returns the boot entry. Each build has its own UUID, so a kernel boots only its own root."""
    return (
        "title Maxwell\nlinux /linux/vmlinuz\ninitrd /linux/initrd\n"
        f"options root=UUID={root_uuid} {' '.join(KERNEL_ARGUMENTS)}\n"
    )


def copy_overlay(overlay: Path, tree: Path) -> list[str]:
    """Copies files over a tree, and returns the names of the units among them to enable.

    Scripts become executable, because not every installer preserves modes.
    """
    units: list[str] = []
    for source in sorted(overlay.rglob("*")):
        if "__pycache__" in source.parts:
            continue
        target = tree / source.relative_to(overlay)
        if source.is_dir():
            if not target.is_dir():
                target.mkdir()
                target.chmod(0o755)
            continue
        data = source.read_bytes()
        target.unlink(missing_ok=True)  # may be a hard link into the cache
        target.write_bytes(data)
        target.chmod(0o755 if data.startswith(b"#!") else 0o644)
        if source.parent.match("systemd/system") and b"\n[Install]" in data:
            units.append(source.name)
    return units


def _configure(tree: Path) -> None:
    """Turns the package tree into the node's root."""
    # /var is replaced by the state partition, so the list of packages moves.
    (tree / "var/lib/dpkg/status").rename(tree / "usr/share/maxwell/dpkg-status")
    for path in [path for pattern in _REMOVED for path in tree.glob(pattern)]:
        if path.is_dir() and not path.is_symlink():
            remove_tree(path)
        else:
            path.unlink()
    # Services with a private /var/tmp start before the state partition is mounted.
    (tree / "var/tmp").mkdir()
    units = [unit for overlay in _OVERLAYS for unit in copy_overlay(overlay, tree)]
    (tree / "boot" / CONFIG_FILE).unlink()
    (tree / "etc/resolv.conf").unlink(missing_ok=True)
    (tree / "etc/resolv.conf").symlink_to("../run/systemd/resolve/stub-resolv.conf")
    # systemd mounts a random ID over the empty file.
    (tree / "etc/machine-id").unlink(missing_ok=True)
    (tree / "etc/machine-id").touch()
    (tree / "etc/machine-id").chmod(0o444)
    run_in_tree(tree, ["systemd-sysusers"], "create the system users")
    run_in_tree(tree, ["systemctl", "enable", *_SYSTEM_UNITS, *units], "enable the services")
    run_in_tree(tree, ["systemctl", "mask", *_LOGIN_UNITS], "disable logins")


def _link_tree(source: Path, target: Path) -> None:
    def link(old: str, new: str) -> None:
        # Root owns all files in the image, so a set-group-ID program would get the group root.
        # Only root logs in, so no program needs either bit.
        if (mode := os.lstat(old).st_mode) & (stat.S_ISUID | stat.S_ISGID):
            shutil.copy2(old, new)
            os.chmod(new, mode & 0o777)
        else:
            os.link(old, new)

    shutil.copytree(source, target, symlinks=True, copy_function=link, dirs_exist_ok=True)
    target.chmod(0o755)


def _add_microvm_store(store: Path, progress: Progress) -> None:
    """Adds the default microVM image and kernel, in the layout of a VM data directory."""
    kernel = ensure_kernel(progress)
    image = resolve_image(DEFAULT_NAME, progress)
    files = {f"kernels/{kernel.name}/{name}": kernel.directory / name for name in kernel.files}
    files[f"images/{image.path.name}"] = image.path
    for name, source in files.items():
        (store / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(source, store / name)
    index = msgspec.json.encode(msgspec.structs.replace(kernel, source_stamp=""))
    (store / "kernels" / index_name()).write_bytes(index)
    (store / "names").mkdir()
    (store / "names" / name_link(DEFAULT_NAME).name).symlink_to(f"../images/{image.path.name}")
    for path in [store.parent, store, *store.rglob("*")]:
        if not path.is_symlink():
            path.chmod(0o755 if path.is_dir() else 0o444)
