"""Copies shares into a guest and applies the change sets that it sends back."""

from __future__ import annotations

import errno
import os
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import VmError
from maxwell.util.archive.skipped_paths import SkippedPaths
from maxwell.util.user_file_io import size_text
from maxwell.vm.files.baseline import Baseline
from maxwell.vm.files.copy_in import CHUNK_BYTES, encode_shares
from maxwell.vm.files.share_tree import ENTRIES_MAX, originals, relative_paths
from maxwell.vm.files.stream import ChangeParser, Kind, invalid_stream
from maxwell.vm.files.write_back import WriteBack

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator, Sequence

    from maxwell.vm.files.staged_file import StagedFile
    from maxwell.vm.files.stream import Record
    from maxwell.vm.spec import Share

WRITTEN_MAX: Final = 2 * ENTRIES_MAX
"""Limit on the entries that a guest has created or changed and not deleted."""
RECORDS_MAX: Final = 2 * WRITTEN_MAX
"""Limit on the records of one change set, in which each of those entries may be renamed."""
PATH_BYTES_MAX: Final = 128 * WRITTEN_MAX
"""Limit on the total length of their paths, which the host keeps in memory."""
_PROTECTED: Final = "not copied back, because the path is protected"
_WARNED_MAX: Final = 1_000
"""Limit on the warnings that are remembered so that later change sets do not repeat them."""


class FileTransfer:
    """The host's side of a VM's file transfers.

    Args:
        shares: the result of `plan_shares`.
        limit_bytes: the most file content in one change set. Deletions are applied last, so all
            change sets together may occupy twice as much.
        state: the result of `state()` when resuming a checkpoint. The shares must be in the same
            order, but may be copies at other host paths that preserve modification times.

    Raises:
        VmError: MX2105 if the state is invalid.
    """

    def __init__(
        self, shares: Sequence[Share], limit_bytes: int, state: bytes | None = None
    ) -> None:
        self._shares = shares
        self._limit_bytes = limit_bytes
        self._baselines = _decode_state(state, shares) if state else [Baseline() for _ in shares]
        self._warnings = SkippedPaths()
        self._warned: set[tuple[str, str]] = set()
        writers: dict[int, WriteBack] = {}
        for index in originals(shares).values():
            share, baseline = shares[index], self._baselines[index]
            protected = relative_paths(share, (*share.excluded, *dict(share.replaced)))
            baseline.protected |= {os.fsencode(path.lower()) for path in protected}
            if not share.read_only:
                writers[index] = WriteBack(share.host, baseline, self._warn)
        self._applier = _ChangeApplier(writers, limit_bytes, self._warn)
        self._parser = ChangeParser(self._applier)
        self._error: VmError | None = None

    @property
    def completed(self) -> int:
        """The number of change sets that this object has applied completely."""
        return self._applier.completed

    def outgoing(self) -> Iterator[bytes]:
        """Yields the stream for the guest in chunks of at most 64 KiB.

        Raises:
            VmError: MX2107 if a directory cannot be read or is too large.
        """

        def skip(path: str, error: OSError) -> None:
            self._warn(path, f"not copied in: {error.strerror}")

        buffer = bytearray()
        for piece in encode_shares(self._shares, self._baselines, self._limit_bytes, skip):
            buffer += piece
            while len(buffer) >= CHUNK_BYTES:
                yield bytes(buffer[:CHUNK_BYTES])
                del buffer[:CHUNK_BYTES]
        if buffer:
            yield bytes(buffer)

    def feed(self, data: bytes) -> None:
        """Applies the next bytes from the guest.

        Raises:
            VmError: MX2107 if the stream is invalid or exceeds a limit, or at the end of a change
                set that could not be written completely. Later calls raise the same error.
        """
        if self._error is not None:
            raise self._error
        try:
            self._parser.feed(data)
        except VmError as error:
            self._error = error
            self.close()
            raise

    def take_warnings(self) -> list[str]:
        """Returns the warnings since the last call."""
        warnings, self._warnings = self._warnings, SkippedPaths()
        return warnings.warnings("VM files")

    def state(self) -> bytes:
        """Returns the state for a checkpoint. Call it only between change sets."""
        return msgspec.msgpack.encode(self._baselines)

    def close(self) -> None:
        """Discards an unfinished file."""
        self._applier.discard_file()

    def _warn(self, path: str, reason: str) -> None:
        if (path, reason) not in self._warned:
            if len(self._warned) < _WARNED_MAX:
                self._warned.add((path, reason))
            self._warnings.add(path, OSError(0, reason))


class _ChangeApplier:
    """Enforces the limits on change sets and routes their records. Implements `RecordHandler`."""

    def __init__(
        self, writers: dict[int, WriteBack], limit_bytes: int, warn: Callable[[str, str], None]
    ) -> None:
        self.completed = 0
        self._writers = writers
        self._limit_bytes = limit_bytes
        self._warn = warn
        self._writer: WriteBack | None = None
        self._file: tuple[WriteBack, Record, StagedFile] | None = None
        self._failures = SkippedPaths()
        self._records = 0
        self._bytes = 0

    def handle(self, record: Record, target: bytes) -> None:
        self._check_limits(record)
        writer = self._writer
        if record.kind == Kind.END:
            self._commit()
        elif record.kind == Kind.SHARE:
            if record.size not in self._writers:
                raise invalid_stream("changes to a directory that is not writable")
            self._writer = self._writers[record.size]
        elif writer is None:
            raise invalid_stream("a file that belongs to no directory")
        elif record.kind == Kind.FAILED:
            reason = os.strerror(record.size)
            if record.size == errno.EFBIG:
                reason = f"over the limit of {size_text(self._limit_bytes)}"
            self._failures.add(record.path or ".", OSError(record.size, reason))
        elif record.kind == Kind.EXCLUDED or writer.is_protected(
            record.path, is_directory=record.kind == Kind.DIRECTORY
        ):
            self._warn(record.path, _PROTECTED)
        else:
            with self._collect_failure(record):
                self._apply(writer, record, target)

    def write_content(self, data: memoryview) -> None:
        if self._file is not None:
            _, record, file = self._file
            with self._collect_failure(record):
                file.write(data)

    def finish_file(self, *, is_complete: bool) -> None:
        if self._file is not None and is_complete:
            writer, record, file = self._file
            with self._collect_failure(record):
                writer.put_file(record, file)
        self.discard_file()

    def discard_file(self) -> None:
        if self._file is not None:
            self._file[2].close()
            self._file = None

    def _apply(self, writer: WriteBack, record: Record, target: bytes) -> None:
        if record.kind == Kind.FILE:
            self._file = writer, record, writer.stage_file(record.path)
        elif record.kind == Kind.DIRECTORY:
            writer.put_directory(record)
        elif record.kind == Kind.SYMLINK:
            writer.put_symlink(record, target)
        elif record.kind == Kind.METADATA:
            writer.put_metadata(record)
        else:
            writer.delete(record.path)

    @contextmanager
    def _collect_failure(self, record: Record) -> Generator[None]:
        """Notes an error for the end of the change set, so that other files are still written."""
        try:
            yield
        except OSError as error:
            self._failures.add(record.path, error)
            self.discard_file()

    def _check_limits(self, record: Record) -> None:
        size = record.size if record.kind == Kind.FILE else 0
        self._records += 1
        self._bytes += size
        writers = self._writers.values()
        if (
            self._bytes > self._limit_bytes
            or size + sum(writer.written_bytes for writer in writers) > 2 * self._limit_bytes
        ):
            limit = size_text(self._limit_bytes)
        elif (
            self._records > RECORDS_MAX
            or sum(len(writer.baseline.written) for writer in writers) > WRITTEN_MAX
        ):
            limit = f"{WRITTEN_MAX:,} files"
        elif sum(writer.path_bytes for writer in writers) > PATH_BYTES_MAX:
            limit = f"{size_text(PATH_BYTES_MAX)} of file names"
        else:
            return
        raise VmError(
            f"failed to copy files out of the VM: the changes exceed the limit of {limit}",
            code="MX2107",
            hint="write temporary files to /tmp, which is not copied back",
        )

    def _commit(self) -> None:
        if failures := self._failures.warnings("failed to copy files out of the VM"):
            raise VmError(
                "; ".join(failures),
                code="MX2107",
                hint="check the free space and permissions of the directory; the other files were "
                "copied, and none was deleted",
            )
        for writer in self._writers.values():
            writer.commit()
        self._writer, self._records, self._bytes = None, 0, 0
        self.completed += 1


def _decode_state(state: bytes, shares: Sequence[Share]) -> list[Baseline]:
    try:
        baselines = msgspec.msgpack.decode(state, type=list[Baseline])
    except msgspec.DecodeError as error:
        problem = str(error)
    else:
        if len(baselines) == len(shares):
            for share, baseline in zip(shares, baselines, strict=True):
                baseline.forget_missing_conflicts(share.host)
            return baselines
        problem = f"it has {len(baselines)} directories, but the job has {len(shares)}"
    raise VmError(
        f"invalid list of files in the checkpoint: {problem}",
        code="MX2105",
        hint="start the job again",
    )
