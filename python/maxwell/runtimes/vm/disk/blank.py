"""Creates empty disks. A template has mounted one, and each of its VMs continues with a copy."""

from __future__ import annotations

import shutil
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from maxwell.runtimes.vm.disk.sparse import Unpacker, create_private, pack
from maxwell.runtimes.vm.spec import BASE, BASE_BYTES_MAX, DISK

if TYPE_CHECKING:
    from collections.abc import Generator
    from pathlib import Path

    from maxwell.runtimes.vm.spec import Machine

_PACKED: Final = "blank"
"""A template's disk, packed."""
_FEATURES: Final = (
    "none,has_journal,ext_attr,dir_index,filetype,extent,flex_bg,sparse_super,sparse_super2,"
    "large_file,huge_file,uninit_bg,dir_nlink,extra_isize"
)
"""Listed in full, because the defaults of a new mke2fs may be unknown to the guest's kernel."""
_SPARSE: Final = "lazy_itable_init=1,lazy_journal_init=1,num_backup_sb=0,nodiscard"
_BYTES_PER_INODE: Final = 8_192


def create_disk(path: Path, size_bytes: int, template: Path | None) -> None:
    """Creates the disk that a template expects, or else one for a VM that boots.

    Raises:
        OSError: the file cannot be written.
        VmError: MX2101 without mke2fs; MX2104 if it fails.
    """
    with create_private(path) as file:
        unpacker = Unpacker(file, size_bytes)
        unpacker.feed(b"" if template is None else (template / _PACKED).read_bytes())
        unpacker.finish()
    if template is None:
        from maxwell.runtimes.vm.images.tools import run_tool

        options = ["-qF", "-b4096", "-I256", f"-i{_BYTES_PER_INODE}", "-m0", "-E", _SPARSE]
        run_tool(["mke2fs", *options, "-O", _FEATURES, path], "create the VM's disk")


@contextmanager
def template_disk(template: Path, machine: Machine) -> Generator[Path | None]:
    """Yields a disk directory to boot with, and afterwards adds the disk to the template."""
    if not machine.disk_bytes:
        yield None
        return
    directory = template / "drives"
    directory.mkdir()
    create_disk(directory / DISK, machine.disk_bytes, None)
    with create_private(directory / BASE) as placeholder:
        placeholder.truncate(BASE_BYTES_MAX)
    yield directory
    with create_private(template / _PACKED) as file:
        file.writelines(pack(directory / DISK))
    shutil.rmtree(directory)
