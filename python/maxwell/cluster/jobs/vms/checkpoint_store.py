"""Stores the VM checkpoints that this node may resume for the cluster.

A checkpoint is in the store only while it is complete and this node has not resumed it. It contains
the guest's memory, including secrets, so the store is private and nothing outlives its job.
"""

from __future__ import annotations

import hashlib
import os
import re
import secrets
import shutil
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import VmError
from maxwell.runtimes.vm.checkpoint import MANIFEST, read_manifest
from maxwell.runtimes.vm.disk.sparse import pack
from maxwell.runtimes.vm.storage import file_digest
from maxwell.util.durability import sync_path
from maxwell.util.user_file_io import size_text

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

PARTIAL_SUFFIX: Final = ".part"
FILES_MAX: Final = 32
"""A checkpoint has about seven files."""
_DRIVE_BYTES_MAX: Final = 1 << 40
"""The largest `disk_max`."""
_ID: Final = re.compile(r"[0-9a-f]{16}\.[0-9]{1,20}\.[0-9a-f]{16}")
_FILE_NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,99}")


class CheckpointFile(msgspec.Struct, frozen=True):
    """One file of a checkpoint."""

    name: str
    size_bytes: int
    digest: str
    unpacked_bytes: int = 0
    """The size of a drive. It is sent packed, and the other fields describe that form."""


def id_prefix(job_id: str, fence: int) -> str:
    """Returns the start of the IDs of all checkpoints of one attempt."""
    return f"{hashlib.sha256(job_id.encode()).hexdigest()[:16]}.{fence}."


def new_id(job_id: str, fence: int) -> str:
    return id_prefix(job_id, fence) + secrets.token_hex(8)


def shutdown_id(pid: int) -> str:
    """Returns the name under which the engine stores a VM when the node stops."""
    return f"pid-{pid}"


def list_files(directory: Path) -> list[CheckpointFile]:
    """Returns a checkpoint's files, with the digests from its manifest for the peer to verify."""
    snapshot = read_manifest(directory)
    files = snapshot.files
    manifest = directory / MANIFEST
    return [
        *(CheckpointFile(name, file.size_bytes, file.digest) for name, file in files.items()),
        *(_describe_drive(directory / name, size) for name, size in snapshot.drives.items()),
        CheckpointFile(MANIFEST, manifest.stat().st_size, file_digest(manifest)),
    ]


def _describe_drive(path: Path, unpacked_bytes: int) -> CheckpointFile:
    hasher, size_bytes = hashlib.sha256(), 0
    for record in pack(path):
        hasher.update(record)
        size_bytes += len(record)
    return CheckpointFile(path.name, size_bytes, f"sha256:{hasher.hexdigest()}", unpacked_bytes)


def check_listing(checkpoint_id: str, files: Sequence[CheckpointFile], bytes_max: int) -> None:
    """Raises MX2105 unless a peer's description of a checkpoint is safe to store."""
    names = {file.name for file in files}
    total_bytes = sum(file.size_bytes for file in files)
    if _ID.fullmatch(checkpoint_id) is None:
        problem = f"invalid ID {checkpoint_id[:80]!r}"
    elif not 0 < len(files) <= FILES_MAX:
        problem = f"{len(files):,} files (expected 1 to {FILES_MAX})"
    elif len(names) < len(files) or not all(map(_FILE_NAME.fullmatch, names)):
        problem = "invalid or repeated file names"
    elif total_bytes > bytes_max or any(file.size_bytes < 0 for file in files):
        problem = f"a size of {total_bytes:,} bytes (maximum {size_text(bytes_max)})"
    elif not all(0 <= file.unpacked_bytes <= _DRIVE_BYTES_MAX for file in files):
        problem = "a drive of an invalid size"
    else:
        return
    raise VmError(f"the checkpoint has {problem}", code="MX2105")


class CheckpointStore:
    """A directory of checkpoints, named by ID. Methods block on disk I/O."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def path(self, checkpoint_id: str) -> Path:
        return self._root / checkpoint_id

    def has(self, checkpoint_id: str) -> bool:
        return os.path.isdir(self.path(checkpoint_id))

    def names(self) -> list[str]:
        """Returns all entries, including incomplete ones."""
        try:
            return os.listdir(self._root)
        except FileNotFoundError:
            return []

    def find(self, job_id: str, fence: int) -> str:
        """Returns the ID of the checkpoint with which an attempt ended; empty if there is none."""
        prefix = id_prefix(job_id, fence)
        return next((n for n in self.names() if n.startswith(prefix) and _ID.fullmatch(n)), "")

    def begin(self, checkpoint_id: str) -> Path:
        """Creates a directory to fill and pass to `add`."""
        self._root.mkdir(mode=0o700, exist_ok=True)
        partial = self.path(checkpoint_id + PARTIAL_SUFFIX)
        partial.mkdir(mode=0o700)
        return partial

    def add(self, checkpoint_id: str, directory: Path) -> None:
        """Moves a complete checkpoint into the store. If this raises, it was not added."""
        sync_path(directory)
        directory.rename(self.path(checkpoint_id))
        with suppress(OSError):
            sync_path(self._root)

    def link(self, checkpoint_id: str, directory: Path, files: Sequence[CheckpointFile]) -> None:
        """Adds a checkpoint that belongs to the engine, using hard links."""
        partial = self.begin(checkpoint_id)
        for file in files:
            os.link(directory / file.name, partial / file.name)
        self.add(checkpoint_id, partial)

    def take(self, checkpoint_id: str, target: Path) -> None:
        """Durably moves a checkpoint out of the store, so that it cannot be resumed twice."""
        target.parent.mkdir(mode=0o700, exist_ok=True)
        self.path(checkpoint_id).rename(target)
        sync_path(self._root)

    def remove(self, name: str) -> None:
        """Deletes an entry. A crash cannot leave part of it under a valid ID."""
        path = self.path(name)
        if not name.endswith(PARTIAL_SUFFIX):
            with suppress(OSError):
                path = path.rename(self.path(name + PARTIAL_SUFFIX))
        shutil.rmtree(path, ignore_errors=True)
