"""A transactional outbox that copies audit records from the state database to files.

A chunk is written to the segment files after its transaction commits, and is deleted from the
database after the files are synced. After a crash, the daemon rewrites the remaining chunks.
Chunks are committed, written and synced in the order of their keys, so one key marks each stage:
`on_commit` advances `_committed`, `flush` then `_written`, and `_begin_sync` then `_syncing`.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable
    from concurrent.futures import Executor, Future

    from maxwell.records.segments import LogChunk, SegmentFiles

SYNC_BYTES: Final = 4 << 20
"""Number of unsynced bytes that triggers an fsync."""
SYNC_CHUNKS: Final = 30
"""Number of unsynced chunks that triggers an fsync; about 30 s of records on a busy node."""


class ChunkTable(Protocol):
    """The state database table that stores pending chunks."""

    def load(self) -> dict[int, LogChunk]:
        """Returns all persisted chunks by key."""
        ...

    def __setitem__(self, key: int, value: LogChunk, /) -> None: ...

    def __delitem__(self, key: int, /) -> None: ...


class Outbox:
    """Retains audit log chunks in the database until they are synced to the segment files.

    Args:
        warn: called when writes start failing and when they recover.
        executor: runs fsync, which may be slow, in the background.
    """

    def __init__(
        self,
        table: ChunkTable,
        files: SegmentFiles,
        warn: Callable[[str], None],
        *,
        executor: Executor | None = None,
    ) -> None:
        self._table = table
        self._files = files
        self._warn = warn
        self._executor = executor or ThreadPoolExecutor(1, "maxwell-records")
        self.chunks: Final = table.load()
        """The chunks not yet synced to the segment files, in order."""
        self._next = max(self.chunks, default=0) + 1
        self._committed = self._last_signed()
        """Key of the last signed chunk committed to the database."""
        self._written = 0
        """Key of the last chunk written to the files."""
        self._syncing = 0
        """Key of the last chunk submitted for fsync."""
        self._sync: Future[None] | None = None
        self.failure: str | None = None
        """The current write error, or None while writes succeed."""
        self.is_removed = False
        """Whether the segment was deleted externally, so pending chunks cannot be appended."""

    @property
    def backlog_bytes(self) -> int:
        """Size of the chunks not yet written to the segment files."""
        return sum(chunk.size for key, chunk in self.chunks.items() if key > self._written)

    def put(self, chunk: LogChunk) -> int:
        """Adds a chunk and returns its key. The chunk may be modified until it is signed."""
        key = self._next
        self._next += 1
        self.chunks[key] = self._table[key] = chunk
        return key

    def mark_changed(self, key: int) -> None:
        """Saves a modified chunk to the database."""
        self._table[key] = self.chunks[key]

    def drop(self, key: int) -> None:
        del self.chunks[key], self._table[key]

    def unwritten(self) -> list[int]:
        """Returns the keys of signed chunks not yet written to the segment files."""
        chunks = self.chunks.items()
        return [key for key, chunk in chunks if key > self._written and chunk.is_signed]

    def on_commit(self) -> None:
        """Writes newly committed chunks to the files. Call after every database commit."""
        self._committed = self._last_signed()
        if self._committed > self._written or self._sync is not None or self.failure is not None:
            self.flush()

    def flush(self) -> None:
        """Writes committed chunks to the segment files and schedules an fsync.

        Also deletes from the database the chunks that an earlier fsync made durable.
        """
        self._poll_sync()
        for key, chunk in list(self.chunks.items()):
            if key <= self._written:
                continue
            if key > self._committed:
                break
            try:
                self._files.write(chunk)
            except OSError as error:
                self.is_removed = isinstance(error, FileNotFoundError)
                self._fail(error)
                return
            self._written = key
        if self.failure is not None:
            self.failure = None
            self._warn("the audit log is writable again; no records were lost")
        waiting = [key for key in self.chunks if self._syncing < key <= self._written]
        size = sum(self.chunks[key].size for key in waiting)
        if self._sync is None and (len(waiting) >= SYNC_CHUNKS or size >= SYNC_BYTES):
            self._begin_sync()

    def _last_signed(self) -> int:
        return next((key for key, chunk in reversed(self.chunks.items()) if chunk.is_signed), 0)

    def _begin_sync(self) -> None:
        self._syncing = self._written
        self._sync = self._executor.submit(self._files.sync, self._files.take_open())

    def _poll_sync(self) -> None:
        if self._sync is None or not self._sync.done():
            return
        error, self._sync = self._sync.exception(), None
        if error is not None:
            # The kernel may discard dirty pages after a failed fsync, so rewrite everything.
            self._written = self._syncing = 0
            if not isinstance(error, OSError):
                raise error
            self._fail(error)
            return
        for key in [key for key in self.chunks if key <= self._syncing]:
            self.drop(key)

    def _fail(self, error: OSError) -> None:
        reason = error.strerror or str(error)
        if self.failure == reason:
            return
        self.failure = reason
        if not self.is_removed:
            what = f"failed to write the audit log: {self._files.directory}: {reason}"
            self._warn(f"{what}; records are buffered in the state database")
