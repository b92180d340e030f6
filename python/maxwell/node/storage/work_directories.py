"""Stores the working directories that remote clients upload for their VMs.

`workdirs/OWNER-RANDOM/files` is a job's directory, and `manifest.json` beside it records what was
uploaded, so that only changes are downloaded. The API process creates directories, and the engine
deletes those that no process has used for a day, or whose grant has ended. All methods block on
disk I/O.
"""

from __future__ import annotations

import errno
import json
import os
import secrets
import shutil
import stat
import tarfile
import tempfile
import threading
from contextlib import suppress
from typing import IO, TYPE_CHECKING, Final, NamedTuple

from maxwell.errors import NodeError
from maxwell.node.storage.power_failures import damage_mark
from maxwell.node.storage.stored_clock import read_clock
from maxwell.node.storage.uploads import BYTES_MAX, InsufficientStorage, UploadError, quota_text
from maxwell.records.api.models import DIRECTORY_BYTES_MAX
from maxwell.util.clock import SYSTEM_CLOCK
from maxwell.util.file_trees.archive.directory_tarball import write_archive
from maxwell.util.file_trees.archive.directory_walk import open_directory, remove_tree, walk
from maxwell.util.file_trees.archive.skipped_paths import SkippedPaths
from maxwell.util.file_trees.archive.untrusted import ENTRY_BYTES, check_archive
from maxwell.util.file_trees.directory_quota import (
    DIRECTORY_OVERHEAD_BYTES,
    QUOTA_BYTES,
    QUOTA_FILES,
    Usage,
    measure,
    owner_of,
    total_usage,
)
from maxwell.util.file_trees.tenant_space import tenant_limit, tenant_space
from maxwell.util.file_trees.write_back.archive_reader import (
    DAMAGED,
    DELETED,
    EXCLUDE,
    ORIGIN,
    extract_all,
    manifest_entry,
)
from maxwell.util.user_file_io import size_text

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence
    from pathlib import Path

    from maxwell.util.clock import Clock
    from maxwell.util.file_trees.archive.directory_walk import TreeEntry

OPERATOR: Final = "operator"
"""The owner of the directories that no grant pays for."""
FREE_BYTES_MIN: Final = 256 << 20
"""The disk space that uploads and downloads must leave for the node's database."""
RETENTION_S: Final = 86_400
"""How long a directory is retained after its last process has exited."""
_FILES: Final = "files"
_MANIFEST: Final = "manifest.json"


class _Measurement(NamedTuple):
    version: tuple[int, int]
    """Changes when a job's results arrive; see `mark_changed`."""
    usage: Usage


class WorkDirectories:
    """The uploaded working directories below `root`, which is created on first use."""

    def __init__(self, root: Path, clock: Clock = SYSTEM_CLOCK) -> None:
        self._root = root
        self._clock = clock
        self._lock = threading.Lock()
        self._measured: dict[str, dict[str, _Measurement | None]] | None = None
        """The directories of each owner. Only this object creates them."""
        self._archives: list[tuple[str, IO[bytes], int]] = []
        """The owner, file and size of each download that may still be in progress."""

    def path(self, directory_id: str) -> Path:
        """Returns the path in which a job runs."""
        return self._root / directory_id / _FILES

    def create(self, owner: str, archive: Path | None, exclude: Sequence[str] = ()) -> str:
        """Extracts an untrusted archive into a new directory, and returns the directory's ID.

        Args:
            owner: the ID of the grant whose quota applies, or `OPERATOR`.
            archive: a tar file, or None for an empty directory.
            exclude: the job's patterns, which the client applies when it downloads the results.

        Raises:
            UploadError: MX2022 if the archive is invalid or does not fit.
        """
        directory_id = f"{owner}-{secrets.token_hex(8)}"
        try:
            with self._lock:
                self._root.mkdir(mode=0o700, exist_ok=True)
                size = 0 if archive is None else check_archive(archive, DIRECTORY_BYTES_MAX)
                self._check_quota(owner, size)
                self._owned_by(owner)[directory_id] = None
                self._fill(self.path(directory_id), archive, exclude)
        except (OSError, tarfile.TarError) as error:
            self.remove(directory_id)
            if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise _disk_full_error() from error
            reason = error.strerror if isinstance(error, OSError) else error
            raise UploadError(
                f"directory: cannot extract the archive: {reason}",
                hint="upload an uncompressed tar archive of regular files, directories and "
                f"relative symlinks, of at most {size_text(DIRECTORY_BYTES_MAX)}",
            ) from error
        return directory_id

    def manifest(self, directory_id: str) -> bytes:
        """Returns the uploaded paths and the job's deletions as JSON. Raises MX2002 if gone."""
        manifest = self._uploaded(directory_id)
        if damage_mark(self.path(directory_id)).exists():
            # A client that does not know `DAMAGED` replaces only the files that are listed.
            kept = {path: entry for path, entry in manifest.items() if entry[0] == stat.S_IFDIR}
            return json.dumps(kept | {DAMAGED: [stat.S_IFDIR]}).encode()
        with suppress(OSError), open_directory(self.path(directory_id)) as fd:
            present = {entry.path for entry in walk(fd, SkippedPaths().add)}
            if deleted := manifest.keys() - present - {ORIGIN, EXCLUDE}:
                manifest[DELETED] = [stat.S_IFDIR, *sorted(deleted)]
        return json.dumps(manifest).encode()

    def _uploaded(self, directory_id: str) -> dict[str, list[object]]:
        try:
            return json.loads((self._root / directory_id / _MANIFEST).read_bytes())
        except ValueError:  # A power failure has damaged it, so every file counts as changed.
            return {}
        except FileNotFoundError:
            raise NodeError(
                "the job's directory no longer exists on the node",
                code="MX2002",
                hint="a node deletes it once it has been downloaded, or a day after the job exits",
            ) from None

    def archive_changes(self, directory_id: str) -> IO[bytes]:
        """Returns a temporary tar file without the files that are unchanged since the upload.

        Raises:
            MaxwellError: MX2002 if the directory is gone, MX2022 if it cannot be archived.
        """
        before = self._uploaded(directory_id)

        def is_unchanged(entry: TreeEntry) -> bool:
            is_same = before.get(entry.path) == list(manifest_entry(entry))
            return is_same and not stat.S_ISDIR(entry.status.st_mode)

        owner, free_bytes = owner_of(directory_id), shutil.disk_usage(self._root).free
        bytes_max = min(BYTES_MAX, free_bytes - FREE_BYTES_MIN)
        if owner != OPERATOR:  # A download frees space, so it may borrow half of the reserve.
            bytes_max = min(bytes_max, (free_bytes + tenant_space(self._root).size_bytes) // 2)
        out = tempfile.TemporaryFile(dir=self._root)  # noqa: SIM115 - the caller closes it
        try:
            skipped = write_archive(
                self.path(directory_id), out, bytes_max, is_excluded=is_unchanged
            )
        except OSError as error:
            out.close()
            raise InsufficientStorage(f"failed to archive the results: {error.strerror}") from error
        if skipped.has_data:
            out.close()
            raise InsufficientStorage(
                "; ".join(skipped.warnings("failed to archive the results")),
                hint="ask the node's owner to free some disk space",
            )
        with self._lock:
            self._archives = [entry for entry in self._archives if not entry[1].closed]
            self._archives.append((owner, out, out.seek(0, os.SEEK_END)))
        out.seek(0)
        return out

    def remove(self, directory_id: str) -> None:
        assert directory_id, "BUG: an empty ID would select all directories"
        remove_tree(self._root / directory_id)

    def remove_owners(self, owners: Collection[str], kept: Collection[str]) -> None:
        """Deletes the directories of some owners, except those in `kept`."""
        for path in self._root.glob("*-*"):
            if owner_of(path.name) in owners and path.name not in kept:
                remove_tree(path)

    def sweep(self, in_use: Collection[str]) -> None:
        """Deletes expired directories, and restarts the retention period of those in use."""
        clock = read_clock(self._root.parent, self._clock)
        for path in self._root.glob("*-*"):
            with suppress(OSError):
                if path.name in in_use:
                    os.utime(path)
                elif clock.age_s(path.stat().st_mtime) > RETENTION_S:
                    remove_tree(path)

    def _owned_by(self, owner: str) -> dict[str, _Measurement | None]:
        if self._measured is None:
            self._measured = {}
            for path in self._root.glob("*-*"):
                self._measured.setdefault(owner_of(path.name), {})[path.name] = None
        return self._measured.setdefault(owner, {})

    def _usage(self, owner: str) -> Usage:
        """Returns what an owner stores, and reads only the directories that have changed."""
        parts = [
            Usage(1, size) for by, out, size in self._archives if by == owner and not out.closed
        ]
        owned = self._owned_by(owner)
        for directory_id, known in list(owned.items()):
            files = self.path(directory_id)
            try:
                version = (files.parent.stat().st_mtime_ns, files.stat().st_ctime_ns)
            except FileNotFoundError:
                del owned[directory_id]
                continue
            is_current = known is not None and known.version == version
            usage = known.usage if known and is_current else measure(files.parent)
            owned[directory_id] = _Measurement(version, usage)
            parts.append(usage)
        return total_usage(parts)

    def _check_quota(self, owner: str, size: int) -> None:
        used, quota = self._usage(owner), Usage(QUOTA_FILES, QUOTA_BYTES)
        limit = quota if owner == OPERATOR else tenant_limit(self._root, used, quota)
        # The new entries are counted from the next submission on, but must fit on the disk.
        has_inodes = owner == OPERATOR or size // ENTRY_BYTES <= tenant_space(self._root).files
        needed_bytes = used.size_bytes + size + DIRECTORY_OVERHEAD_BYTES
        if needed_bytes > limit.size_bytes or used.files >= limit.files or not has_inodes:
            whose = "" if owner == OPERATOR else f" of grant {owner}"
            raise InsufficientStorage(
                f"directory quota exceeded: earlier jobs{whose} use "
                f"{quota_text(used, limit, quota)}",
                hint="free their space with `maxwell wait NAME --download DIR`, or wait a day for "
                "them to expire",
            )
        if size + FREE_BYTES_MIN > shutil.disk_usage(self._root).free:
            raise _disk_full_error()

    def _fill(self, files: Path, archive: Path | None, exclude: Sequence[str]) -> None:
        files.mkdir(mode=0o700, parents=True)
        manifest = {} if archive is None else extract_all(archive, files)
        if exclude:
            manifest[EXCLUDE] = (stat.S_IFDIR, *exclude)
        files.with_name(_MANIFEST).write_text(json.dumps(manifest))


def _disk_full_error() -> InsufficientStorage:
    return InsufficientStorage(
        "failed to store the job's directory: the node's disk is full",
        hint="ask the node's owner to free some disk space",
    )
