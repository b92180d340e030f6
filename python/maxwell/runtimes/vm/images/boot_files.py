"""Provides the guest kernel and an initramfs that contains the agent."""

from __future__ import annotations

import hashlib
import os
import stat
import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.errors import VmError
from maxwell.runtimes.vm.images.kernel import Kernel, ensure_kernel, superseded_kernels
from maxwell.runtimes.vm.images.staging import (
    locked,
    no_progress,
    staging_directory,
    subdirectory,
    translate_os_errors,
)
from maxwell.runtimes.vm.spec import AGENT_PATH, Backend, Machine, is_static_program
from maxwell.runtimes.vm.storage import cached_digest, file_digest, vm_directory
from maxwell.util.file_trees.archive.directory_walk import remove_tree

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.runtimes.vm.spec import Progress

_GUEST_LIBRARY: Final = Path(__file__).parents[3] / "client" / "guest" / "maxwell_guest.py"
_FORMAT_VERSION: Final = "1"
UNUSED_S_MAX: Final = 24 * 3600
"""Older boot files are deleted. Another installation may still be using younger ones."""


class BootFiles(msgspec.Struct, frozen=True, kw_only=True):
    """The kernel and initramfs with which a monitor boots a guest."""

    kernel: Path
    initramfs: Path
    digest: str
    """Identifies the contents of both files."""

    def machine(self, backend: Backend, *, memory_mib: int, disk_bytes: int = 0) -> Machine:
        """Returns a machine with one core and no image, which can run only the agent."""
        return Machine(
            backend=backend,
            kernel=str(self.kernel),
            initramfs=str(self.initramfs),
            boot_digest=self.digest,
            root=str(self.initramfs),  # Any file serves as the unused image.
            image_digest="",
            memory_mib=memory_mib,
            vcpus=1,
            disk_bytes=disk_bytes,
        )


class CpioEntry(NamedTuple):
    """A member of an initramfs."""

    name: str
    mode: int
    data: bytes = b""
    device: tuple[int, int] = (0, 0)


def boot_files(progress: Progress | None = None) -> BootFiles:
    """Returns the boot files, creating those that are missing or corrupt. Thread-safe.

    Raises:
        VmError: MX2101 if the agent or a tool is missing, MX2104 if the files cannot be created.
    """
    require_agent()
    with translate_os_errors("prepare the guest kernel"):
        kernel = ensure_kernel(progress or no_progress)
        inputs = [
            _FORMAT_VERSION,
            kernel.name,
            cached_digest(AGENT_PATH),
            cached_digest(_GUEST_LIBRARY),
        ]
        key = hashlib.sha256(" ".join(inputs).encode()).hexdigest()
        directory = vm_directory() / "initramfs" / key
        for used in (kernel.directory, directory):
            with suppress(OSError):
                os.utime(used)
        if not _is_intact(directory):
            with locked("initramfs"):
                if not _is_intact(directory):
                    _write_initramfs(directory, kernel)
                    _prune_unused()
    return BootFiles(kernel=kernel.path, initramfs=directory / "initramfs", digest=f"sha256:{key}")


def require_agent() -> None:
    from maxwell.runtimes.vm.images.tools import require_x86_64

    require_x86_64()
    if not is_static_program(AGENT_PATH):
        raise VmError(
            f"the guest agent is missing, or not linked statically: {AGENT_PATH}",
            code="MX2101",
            hint="install the static C library (libc6-dev or glibc-static), then reinstall "
            "Maxwell, or run `make build` in a checkout",
        )


def cpio_archive(entries: Iterable[CpioEntry]) -> bytes:
    """Returns an archive in the `newc` format, with all files owned by root."""
    archive = bytearray()
    for inode, entry in enumerate([*entries, CpioEntry("TRAILER!!!", 0)], start=1):
        name = entry.name.encode() + b"\0"
        fields = (inode, entry.mode, 0, 0, 1, 0, len(entry.data), 0, 0, *entry.device, len(name), 0)
        archive += b"070701" + b"".join(b"%08x" % field for field in fields) + name
        archive += bytes(-len(archive) % 4) + entry.data
        archive += bytes(-len(archive) % 4)
    return bytes(archive)


def _is_intact(directory: Path) -> bool:
    with suppress(OSError):
        actual = cached_digest(directory / "initramfs")
        return actual.encode() == (directory / "digest").read_bytes()
    return False


def _write_initramfs(directory: Path, kernel: Kernel) -> None:
    modules = sorted(name for name in kernel.files if name.startswith("modules/"))
    entries = [
        *(CpioEntry(name, stat.S_IFDIR | 0o755) for name in ("dev", "lib", "modules")),
        CpioEntry("dev/console", stat.S_IFCHR | 0o600, device=(5, 1)),
        CpioEntry("init", stat.S_IFREG | 0o755, AGENT_PATH.read_bytes()),
        CpioEntry("lib/maxwell_guest.py", stat.S_IFREG | 0o644, _GUEST_LIBRARY.read_bytes()),
        *(CpioEntry(x, stat.S_IFREG | 0o644, (kernel.directory / x).read_bytes()) for x in modules),
    ]
    with staging_directory() as staging:
        output = staging / "output"
        output.mkdir()
        (output / "initramfs").write_bytes(cpio_archive(entries))
        (output / "digest").write_text(file_digest(output / "initramfs"))
        subdirectory("initramfs")
        remove_tree(directory)
        output.rename(directory)


def _prune_unused() -> None:
    for path in [*subdirectory("initramfs").iterdir(), *superseded_kernels()]:
        with suppress(OSError):
            if time.time() - path.stat().st_mtime > UNUSED_S_MAX:
                remove_tree(path)
