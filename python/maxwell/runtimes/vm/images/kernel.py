"""Caches the guest kernel and the modules that the agent loads."""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import VmError
from maxwell.runtimes.vm.images.staging import (
    locked,
    staging_directory,
    subdirectory,
    translate_os_errors,
)
from maxwell.runtimes.vm.storage import cached_digest, file_digest, vm_directory
from maxwell.util.durability import sync_path

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.runtimes.vm.spec import Progress

KERNEL_VARIABLE: Final = "MAXWELL_VM_KERNEL"
"""Names a kernel package, a directory of packages, or a directory with a kernel and modules."""
MODULES: Final = (
    "virtio_mmio",
    "virtio_blk",
    "virtio_console",
    "virtio_balloon",
    "erofs",
    "overlay",
    "vmw_vsock_virtio_transport",
)


class Kernel(msgspec.Struct, frozen=True, kw_only=True):
    """A cached kernel. Its files never change; an update creates another directory."""

    name: str
    """The directory's name, which is a digest of `files`."""
    files: dict[str, str]
    """The digests of `vmlinux` and `modules/NN-name.ko`."""
    source_stamp: str = ""

    @property
    def directory(self) -> Path:
        return vm_directory() / "kernels" / self.name

    @property
    def path(self) -> Path:
        return self.directory / "vmlinux"


def cached_kernel(modules: Sequence[str] = MODULES, suite: str | None = None) -> Kernel | None:
    """Returns the configured kernel if it is cached and intact."""
    with suppress(OSError, msgspec.DecodeError):
        kernel = msgspec.json.decode(_index_path(modules, suite).read_bytes(), type=Kernel)
        digests = {name: cached_digest(kernel.directory / name) for name in kernel.files}
        if (digests, _source_stamp()) == (kernel.files, kernel.source_stamp):
            return kernel
    return None


def ensure_kernel(
    progress: Progress,
    *,
    modules: Sequence[str] = MODULES,
    suite: str | None = None,
    update: bool = False,
) -> Kernel:
    """Returns the configured kernel, fetching it if it is missing or corrupt, or on `update`.

    Args:
        suite: The Debian suite to download from, instead of those in the system's sources.
    """
    if not update and (kernel := cached_kernel(modules, suite)):
        return kernel
    with (
        translate_os_errors("store the guest kernel"),
        locked("kernel", lambda: progress("waiting for another download of the guest kernel")),
    ):
        if not update and (kernel := cached_kernel(modules, suite)):
            return kernel
        with staging_directory() as staging:
            kernel = _extract(staging, modules, suite, progress)
            (staging / "index").write_bytes(msgspec.json.encode(kernel))
            (kernel.directory / "modules").mkdir(parents=True, exist_ok=True)
            for name in kernel.files:
                (staging / "kernel" / name).replace(kernel.directory / name)
            (staging / "index").replace(_index_path(modules, suite))
        return kernel


def superseded_kernels() -> list[Path]:
    """Returns the directories of the kernels that no configuration resolves to."""
    directory = subdirectory("kernels")
    current: set[str] = set()
    for index in directory.glob("*.json"):
        with suppress(OSError, msgspec.DecodeError):
            current.add(msgspec.json.decode(index.read_bytes(), type=Kernel).name)
    return [path for path in directory.iterdir() if path.is_dir() and path.name not in current]


def index_name(
    modules: Sequence[str] = MODULES, source: Path | None = None, suite: str | None = None
) -> str:
    """Returns the name of a configuration's index file in the directory `kernels`."""
    key = "\0".join([*modules, *(str(x) for x in (source, suite) if x)])
    return f"{hashlib.sha256(os.fsencode(key)).hexdigest()[:16]}.json"


def _extract(
    staging: Path, modules: Sequence[str], suite: str | None, progress: Progress
) -> Kernel:
    from maxwell.runtimes.vm.images import kernel_package

    source = _custom_source()
    if source is None:
        packages = kernel_package.download_kernel(staging, progress, suite)
    else:
        packages = sorted(source.glob("*.deb")) if source.is_dir() else [source]
    progress("unpacking the guest kernel")
    tree = source if source is not None and not packages else staging / "tree"
    kernel_package.unpack_packages(packages, tree)
    contents = {"vmlinux": kernel_package.read_kernel(tree, staging)}
    # Debian's cloud kernel has these built in, so they do not select another cached kernel.
    modules = [*modules, *(x for x in ("crc32c_generic", "ext4") if any(tree.rglob(f"{x}.ko*")))]
    in_load_order = kernel_package.read_modules(tree, modules, staging)
    for index, (name, code) in enumerate(in_load_order.items()):
        contents[f"modules/{index:02}-{name}.ko"] = code
    output = staging / "kernel"
    (output / "modules").mkdir(parents=True)
    for name, data in contents.items():
        (output / name).write_bytes(data)
        sync_path(output / name)
    files = {name: file_digest(output / name) for name in contents}
    name = hashlib.sha256(msgspec.json.encode(files)).hexdigest()[:32]
    return Kernel(name=name, files=files, source_stamp=_source_stamp())


def _custom_source() -> Path | None:
    if not (value := os.environ.get(KERNEL_VARIABLE)):
        return None
    if not os.path.exists(value):
        raise VmError(
            f"{KERNEL_VARIABLE} names a path that does not exist: {value}",
            code="MX2101",
            hint="set it to a kernel package or directory, or unset it to use Debian's kernel",
        )
    return Path(value).absolute()


def _source_stamp() -> str:
    """Returns a value that changes when the user's kernel does."""
    if (source := _custom_source()) is None:
        return ""
    patterns = ("*.deb", "vmlinu*", "boot/vmlinu*", "lib/modules/*", "usr/lib/modules/*")
    files = [x for p in patterns for x in source.glob(p)] if source.is_dir() else [source]
    return " ".join(str(path.lstat().st_ctime_ns) for path in sorted(files))


def _index_path(modules: Sequence[str], suite: str | None) -> Path:
    """Returns the file that records which kernel the current configuration resolves to."""
    return vm_directory() / "kernels" / index_name(modules, _custom_source(), suite)
