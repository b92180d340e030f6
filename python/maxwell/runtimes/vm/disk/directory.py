"""A VM's disk directory, which holds everything that a recovery of its files needs.

Besides the two drives, it has the list of shares and their *baselines*: the file versions that host
and guest have exchanged. A sandbox has no shares, and stores empty baselines only to mark its disk
as used. The engine deletes the directory.
"""

from __future__ import annotations

import fcntl
import json
import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.runtimes.vm.checkpoint import encode_json
from maxwell.runtimes.vm.disk.base_cache import provide_base
from maxwell.runtimes.vm.disk.blank import create_disk
from maxwell.runtimes.vm.disk.sparse import create_private, link_or_copy
from maxwell.runtimes.vm.images.usage import pin_image
from maxwell.runtimes.vm.spec import BASE, DISK, DRIVES, Share
from maxwell.util.durability import sync_path

if TYPE_CHECKING:
    from maxwell.runtimes.vm.spec import RunnerSpec

_LAYOUT: Final = "layout"
_BASELINES: Final = "baselines"
_CONSISTENT: Final = "consistent"


def prepare_disk(spec: RunnerSpec, snapshot: Path | None) -> Path | None:
    """Fills a VM's disk directory, and marks it as in use until this process exits or executes.

    Args:
        snapshot: its template or checkpoint; None if it boots.

    Returns:
        The directory, or None for a machine without a disk.

    Raises:
        OSError: a file cannot be written.
        VmError: MX2107 if a share cannot be read or is too large.
    """
    if not spec.machine.disk_bytes:
        return None
    directory = Path(spec.disk)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    fcntl.flock(os.open(directory, os.O_RDONLY), fcntl.LOCK_SH)
    if spec.checkpoint:
        link_drives(Path(spec.checkpoint), directory)
    else:
        if not restarts_from_disk(spec):
            create_disk(directory / DISK, spec.machine.disk_bytes, snapshot)
        owner = (spec.command.uid, spec.command.gid)
        provide_base(directory / BASE, spec.shares, owner, Path(spec.base_cache))
    # The content of a replaced file may include the gateway's key.
    shares = [
        msgspec.structs.replace(share, replaced=tuple((path, b"") for path, _ in share.replaced))
        for share in spec.shares
    ]
    _replace(directory / _LAYOUT, encode_json(shares))
    if not spec.shares:
        (directory / _CONSISTENT).unlink(missing_ok=True)
        pin_image(spec.machine.root, directory / BASE)
        if spec.checkpoint:  # The runner is about to delete the other copy.
            save_baselines(directory, b"")
    # After a power failure, only the engine's record and these entries lead to the disk.
    for path in (*directory.glob("*.json"), *directory.parents[:2]):
        with suppress(PermissionError):  # A shared parent may not be readable.
            sync_path(path)
    return directory


def restarts_from_disk(spec: RunnerSpec) -> bool:
    """Returns whether a sandbox has a used disk, with which it has to boot."""
    return not spec.shares and is_recoverable(Path(spec.disk))


def salvage_drives(checkpoint: Path, directory: Path) -> None:
    """Lets a sandbox restart from its checkpoint's disk, unless it has one that is as new."""
    if not is_recoverable(directory) and (checkpoint / DISK).exists():
        link_or_copy(checkpoint / DISK, directory / DISK)
        save_baselines(directory, b"")


def remove_base(directory: Path) -> None:
    """Unpins the image of a sandbox that has ended. A recovery needs neither image nor base."""
    with suppress(OSError):
        (directory / BASE).unlink()


def link_drives(source: Path, target: Path) -> None:
    """Gives a checkpoint the drives of a disk directory, or the reverse."""
    for name in DRIVES:
        link_or_copy(source / name, target / name)


def content_bytes_max(directory: Path) -> int:
    """Returns the most file content that a guest with these drives can store."""
    return sum((directory / name).stat().st_size for name in DRIVES)


def save_baselines(directory: Path, state: bytes) -> None:
    """Stores the result of `FileTransfer.state`."""
    _replace(directory / _BASELINES, state)
    sync_path(directory)


def mark_consistent(directory: Path) -> None:
    """Records that the command has ended, and that all of its writes are on the disk.

    The mark is not flushed, because without it a recovery only keeps more of the host's files.
    """
    with suppress(OSError):
        create_private(directory / _CONSISTENT).close()


def is_consistent(directory: Path) -> bool:
    """Returns whether the files on a disk are known to be as its command left them."""
    return os.path.exists(directory / _CONSISTENT)


def is_recoverable(directory: Path) -> bool:
    """Returns whether a command may have written to the disk in a directory."""
    return os.path.exists(directory / _BASELINES)


def load_shares(directory: Path) -> tuple[list[Share], bytes]:
    """Returns the shares and their baselines.

    Raises:
        OSError: a file is missing.
        ValueError: the list of shares is corrupt.
    """
    try:
        shares = msgspec.convert(json.loads((directory / _LAYOUT).read_bytes()), list[Share])
    except msgspec.ValidationError as error:
        raise ValueError(str(error)) from error
    state = (directory / _BASELINES).read_bytes()
    if not (shares and state):
        raise ValueError("its list of directories is empty")
    return shares, state


def _replace(path: Path, data: bytes) -> None:
    draft = path.with_suffix(".draft")
    with create_private(draft) as file:
        file.write(data)
    sync_path(draft)
    draft.replace(path)
