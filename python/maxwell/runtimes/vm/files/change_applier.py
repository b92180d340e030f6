"""Enforces the limits on a guest's change sets and passes each change to its share.

A share is a host directory of which the guest has a copy. A change set lists the files to come
(`PENDING`, then `LISTED`), sends the changes to each `SHARE`, and takes full effect at its `END`.
"""

from __future__ import annotations

import errno
import os
import stat
import zlib
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.errors import VmError
from maxwell.runtimes.vm.disk.result_space import ResultSpace
from maxwell.runtimes.vm.files.share_tree import ENTRIES_MAX
from maxwell.runtimes.vm.files.stream import Kind, invalid_stream
from maxwell.runtimes.vm.files.write_policy import admit
from maxwell.util.file_trees.archive.directory_walk import open_directory, open_parent
from maxwell.util.file_trees.archive.skipped_paths import SkippedPaths
from maxwell.util.file_trees.write_back.baseline import Fingerprint, is_bytecode_cache
from maxwell.util.syscalls import syncfs
from maxwell.util.user_file_io import size_text

if TYPE_CHECKING:
    from collections.abc import Generator, Sequence

    from maxwell.runtimes.vm.files.stream import Record
    from maxwell.runtimes.vm.spec import Share
    from maxwell.util.file_trees.write_back.staged_file import StagedFile
    from maxwell.util.file_trees.write_back.writer import WriteBack

WRITTEN_MAX: Final = 2 * ENTRIES_MAX
"""Limit on the entries that a guest has created or changed and not deleted."""
RECORDS_MAX: Final = 3 * WRITTEN_MAX
"""Limit on the records of one change set, which may announce and rename each of those entries."""
PATH_BYTES_MAX: Final = 48 << 20
"""Limit on the total length of their paths, which the host keeps in memory: 125 bytes each."""
_RECOVERY_FACTOR: Final = 4
"""Raises those limits for a recovery, to more entries than a disk of the default size holds."""
FSYNCS_MAX: Final = 256
"""More entries are flushed with one `syncfs`, which also waits for other processes' data."""
_PENDING_BYTES_MAX: Final = 64 << 20
"""Limit on the memory for `PendingFiles`. It holds 400,000 paths of 60 characters."""
_PENDING_ENTRY_BYTES: Final = 100


class Missing(NamedTuple):
    """The changed files and symlinks that have not reached the host."""

    paths: list[str]
    """Relative to the working directory; absolute in other shares. The guest chose the names."""
    is_complete: bool
    """Whether the guest has listed all of them."""


class PendingFiles:
    """The files that one change set has announced but not delivered.

    Attributes:
        is_listed: whether the guest has ended the list.
    """

    def __init__(self) -> None:
        self.is_listed = False
        self._paths: dict[str, None] = {}
        self._bytes = 0

    def add(self, path: str) -> None:
        self._bytes += _PENDING_ENTRY_BYTES + len(path) * (1 if path.isascii() else 4)
        if self._bytes <= _PENDING_BYTES_MAX:
            self._paths[path] = None

    def discard(self, path: str) -> None:
        self._paths.pop(path, None)

    def missing(self) -> Missing:
        return Missing(list(self._paths), self.is_listed and self._bytes <= _PENDING_BYTES_MAX)


class UnflushedEntries:
    """The entries of one share that have changed since the last flush."""

    def __init__(self, writer: WriteBack) -> None:
        self._writer = writer
        self._paths: set[str] = set()
        self._file_by_device: dict[int, str] = {}

    def add(self, path: str) -> None:
        """Notes an entry and its parents, which may have been recreated for it."""
        while path and len(self._paths) <= FSYNCS_MAX:
            self._paths.add(path)
            path = os.path.dirname(path)

    def add_device(self, path: str, parent_fd: int) -> None:
        """Notes the file system of a file, which may be mounted below the share."""
        self._file_by_device[os.fstat(parent_fd).st_dev] = path

    def flush(self) -> None:
        """Waits until the entries are on the host's storage. Raises OSError if they may not be."""
        if not self._paths:
            return
        with open_directory(self._writer.root) as root:
            try:
                if len(self._paths) > FSYNCS_MAX:
                    self._flush_file_systems(root)
                else:
                    self._flush_entries(root)
            except PermissionError:  # The job has made a file unreadable.
                self._flush_file_systems(root)
        self._paths.clear()
        self._file_by_device.clear()

    def _flush_entries(self, root: int) -> None:
        for path in map(self._writer.baseline.host_path, sorted(self._paths, reverse=True)):
            with (
                suppress(FileNotFoundError, NotADirectoryError),
                open_parent(root, path, create=False) as parent,
            ):
                _flush_entry(parent, os.path.basename(path))
        _flush_entry(root, ".")

    def _flush_file_systems(self, root: int) -> None:
        syncfs(root)
        self._file_by_device.pop(os.fstat(root).st_dev, None)
        for path in map(self._writer.baseline.host_path, self._file_by_device.values()):
            with open_parent(root, path, create=False) as parent:
                syncfs(parent)


def _flush_entry(parent_fd: int, name: str) -> None:
    if stat.S_IFMT(os.lstat(name, dir_fd=parent_fd).st_mode) not in {stat.S_IFREG, stat.S_IFDIR}:
        return  # A symlink is flushed with its directory.
    fd = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent_fd)
    try:
        os.fsync(fd)
    except OSError as error:
        if error.errno not in {errno.EINVAL, errno.EOPNOTSUPP}:  # Not every file system has it.
            raise
    finally:
        os.close(fd)


class ChangeApplier:
    """Applies change sets to the writable shares, by index. Implements `RecordHandler`.

    `handle` gets each record. A `FILE` is staged in `_file`, filled by `write_content` and put in
    place by `finish_file`. Deletions wait for `_commit`, which cancels them if any entry failed.
    """

    def __init__(
        self,
        shares: Sequence[Share],
        writers: dict[int, WriteBack],
        limit_bytes: int,
        *,
        is_recovery: bool,
    ) -> None:
        self.completed = 0
        self.failure = ""
        self.pending = PendingFiles()
        self.is_disk_synced = False  # The guest sends changes after its list only if it flushed.
        self._prefix = ""  # Makes `pending` paths absolute, except in the working directory.
        self._writers = writers
        self._unflushed = {writer: UnflushedEntries(writer) for writer in writers.values()}
        self._space = {writers[index]: ResultSpace(shares[index]) for index in writers}
        self._limit_bytes = limit_bytes
        self._factor = _RECOVERY_FACTOR if is_recovery else 1
        self._writer: WriteBack | None = None  # That of the latest `SHARE` record.
        self._file: tuple[WriteBack, Record, StagedFile] | None = None
        self._failures = SkippedPaths()
        self._records = 0  # This and `_bytes` count the present change set.
        self._bytes = 0

    def handle(self, record: Record, target: bytes) -> None:
        if not self._records:
            self.pending = PendingFiles()
        self._check_limits(record)
        writer = self._writer
        if record.kind == Kind.END:
            self._commit()
        elif record.kind == Kind.SHARE:
            if record.size not in self._writers:  # Here, `size` is the share's index.
                raise invalid_stream("changes to a directory that is not writable")
            # A guest whose disk has failed ends the change set after its list.
            self.is_disk_synced = self.pending.is_listed
            self._writer = self._writers[record.size]
            self._prefix = f"{self._writer.root}/" if record.size else ""
        elif record.kind == Kind.LISTED:
            self.pending.is_listed = True
        elif writer is None:
            raise invalid_stream("a file that belongs to no directory")
        elif record.kind == Kind.PENDING:
            self.pending.add(self._prefix + record.path)
        elif record.kind == Kind.FAILED:
            reason = os.strerror(record.size)
            if record.size == errno.EFBIG:
                reason = f"over the limit of {size_text(self._limit_bytes)}"
            elif record.size == errno.EIO:
                reason = "the VM's disk failed; the host's disk may be full"
            self._failures.add(record.path or ".", OSError(record.size, reason))
        elif not admit(writer, record):
            self.pending.discard(self._prefix + record.path)
        else:
            with self._collect_failure(record):
                self._apply(writer, record, target)
                if self._file is None:
                    self.pending.discard(self._prefix + record.path)

    def write_content(self, data: memoryview) -> None:
        if self._file is not None:
            writer, record, file = self._file
            with self._collect_failure(record):
                self._space[writer].add_content(len(data))
                file.write(data)

    def finish_file(self, *, is_complete: bool) -> None:
        if self._file is not None and is_complete:
            writer, record, file = self._file
            with self._collect_failure(record):
                writer.put_file(record.path, file, record.mode, record.mtime_ns)
                self._unflushed[writer].add(record.path)
                self._unflushed[writer].add_device(record.path, file.parent_fd)
                self.pending.discard(self._prefix + record.path)
        self.discard_file()

    def discard_file(self) -> None:
        if self._file is not None:
            self._file[2].close()
            self._file = None

    def _apply(self, writer: WriteBack, record: Record, target: bytes) -> None:
        if _repeats_deleted_result(writer, record, target):
            return
        if record.kind in {Kind.FILE, Kind.DIRECTORY, Kind.SYMLINK}:
            self._space[writer].add_entry(record.size)
        if record.kind == Kind.FILE:
            self._file = writer, record, writer.stage_file(record.path)
            return
        if record.kind == Kind.DIRECTORY:
            writer.put_directory(record.path, record.mode, is_exact=True)
        elif record.kind == Kind.SYMLINK:
            writer.put_symlink(record.path, target)
        elif record.kind == Kind.METADATA:
            writer.put_metadata(record.path, record.mode, record.mtime_ns)
        else:
            writer.delete(record.path)
        if writer.baseline.versions(record.path):
            self._unflushed[writer].add(record.path)

    @contextmanager
    def _collect_failure(self, record: Record) -> Generator[None]:
        """Notes an error for the end of the change set, so that other files are still written."""
        try:
            yield
        except OSError as error:
            # Python runs without its bytecode cache in a directory that is not writable.
            if not is_bytecode_cache(record.path):
                self._failures.add(record.path, error)
            self.discard_file()

    def _check_limits(self, record: Record) -> None:
        size = record.size if record.kind == Kind.FILE else 0
        self._records += 1
        self._bytes += size
        records_max, written_max = self._factor * RECORDS_MAX, self._factor * WRITTEN_MAX
        if record.kind == Kind.PENDING and self._records <= records_max:
            return
        writers = self._writers.values()
        added_bytes = size + sum(writer.added_bytes for writer in writers)
        if self._bytes > self._limit_bytes or added_bytes > 2 * self._limit_bytes:
            limit = size_text(self._limit_bytes)
        elif (
            self._records > records_max
            or sum(len(writer.baseline.written) for writer in writers) > written_max
            or sum(writer.added_entries for writer in writers) > written_max
        ):
            limit = f"{written_max:,} files"
        elif sum(writer.path_bytes for writer in writers) > self._factor * PATH_BYTES_MAX:
            limit = f"{size_text(self._factor * PATH_BYTES_MAX)} of file names"
        else:
            return
        raise VmError(
            f"failed to copy files out of the VM: the changes exceed the limit of {limit}",
            code="MX2107",
            hint="write temporary files to /tmp, which is not copied back",
        )

    def _commit(self) -> None:
        failures, self._failures = self._failures, SkippedPaths()
        messages = failures.warnings("failed to copy files out of the VM")
        for writer in self._writers.values():
            writer.cancel_deletions() if messages else writer.commit()
            self._space[writer].reset()
        for writer, entries in self._unflushed.items():
            try:
                entries.flush()
            except OSError as error:
                messages.append(f"failed to flush the files in {writer.root}: {error.strerror}")
        self.failure = "; ".join(messages) or self.failure
        self._writer, self._records, self._bytes = None, 0, 0
        self.completed += 1


def _repeats_deleted_result(writer: WriteBack, record: Record, target: bytes) -> bool:
    """Detects an unchanged result, since a guest sends all of them again after a resume."""
    if record.kind == Kind.FILE:
        version = Fingerprint(stat.S_IFREG, record.size, record.mtime_ns)
    elif record.kind == Kind.SYMLINK:
        version = Fingerprint(stat.S_IFLNK, len(target), 0, zlib.crc32(target))
    else:
        return False
    return writer.baseline.was_deleted(writer.root, record.path, version)
