"""This node's copies of jobs' results: an index in `results.db`, and files in `results`."""

from __future__ import annotations

import errno
import hashlib
import os
import shutil
import sqlite3
import tempfile
import threading
import weakref
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from maxwell.cluster.jobs.partial_transcripts import covered_bytes
from maxwell.cluster.jobs.peer_files import PARTIAL_SUFFIX, Result, ResultKey
from maxwell.node.storage.stored_clock import read_clock
from maxwell.node.storage.uploads import InsufficientStorage, UploadStore
from maxwell.records.api.log_reader import LogReader
from maxwell.records.attempts import ATTEMPTS_MAX
from maxwell.records.log_files import (
    HEADROOM_BYTES_MAX,
    HEADROOM_DIVISOR,
    FrameDecoder,
    LogPosition,
    open_segments,
    rotated_path,
)
from maxwell.records.task_results import RESULT_DAYS

if TYPE_CHECKING:
    from collections.abc import Generator, Iterable, Iterator, Mapping

    from maxwell.records.api.log_reader import LogFormat
    from maxwell.util.clock import Clock

INLINE_BYTES_MAX: Final = 8 << 10
"""A smaller log is part of its `Result`, which saves a file and two requests."""
_SCHEMA: Final = """
PRAGMA auto_vacuum = FULL;
PRAGMA journal_mode = WAL;
PRAGMA synchronous = FULL;
CREATE TABLE IF NOT EXISTS results
    (name, job, fence, peer, stored_s, size_bytes, digests, result, PRIMARY KEY (name, job, fence));
CREATE INDEX IF NOT EXISTS by_peer ON results (peer);
"""


class ResultStore(UploadStore):
    """Keeps each result for `RESULT_DAYS`, and never deletes one for space. Methods block.

    A *partial* result is a running attempt's transcript so far, which its successor replaces.
    A result's `peer` is the `NodeRow.id` of another node that has it, or empty. A method that
    cannot use the disk raises `InsufficientStorage`.
    """

    def __init__(self, state: Path, clock: Clock) -> None:
        super().__init__(state / "results", clock)
        self._index = state / "results.db"
        self._database: sqlite3.Connection | None = None
        self._lock = threading.RLock()
        self._used_bytes = 0

    @property
    def is_full(self) -> bool:
        """Whether results use over half of their possible space. Running jobs need the rest."""
        with suppress(OSError):
            return self._used_bytes > shutil.disk_usage(self._index.parent).free
        return False

    def check_room(self, size: int) -> None:
        """Leaves the end of the disk to the node's database and to NATS, as logs do."""
        with suppress(OSError):
            self._create()
            disk = shutil.disk_usage(self.directory)
            if disk.free - size >= min(HEADROOM_BYTES_MAX, disk.total // HEADROOM_DIVISOR):
                return
        raise InsufficientStorage(f"failed to store results in {self.directory}: the disk is full")

    def pin(self, digests: Iterable[str]) -> None:
        """Does nothing, because the index protects the files."""

    def _count(self, digest: str, size: int) -> None:
        """Does nothing, because there is no quota."""

    def add_log(self, path: Path) -> tuple[str, bytes]:
        """Joins a log's segments, and returns an entry of `Result.logs`. May raise `OSError`."""
        segments = open_segments(path)
        if (first := next(segments, None)) is None:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        start = first.read(INLINE_BYTES_MAX + 1)
        if len(start) <= INLINE_BYTES_MAX and not rotated_path(path).exists():
            return "", start
        self.check_room(0)
        # On a full disk the last flush fails, and then only `close` still deletes the file.
        with closing(tempfile.NamedTemporaryFile(dir=self.directory, suffix=".part")) as out:
            out.write(start)
            shutil.copyfileobj(first, out)
            for segment in segments:
                LogPosition.read(segment)
                shutil.copyfileobj(segment, out)
            out.flush()
            return self.add_pinned(Path(out.name)), b""

    def add_bytes(self, content: bytes) -> tuple[str, bytes]:
        """Like `add_log`, for a part of a log."""
        if len(content) <= INLINE_BYTES_MAX:
            return "", content
        with self.receive(digest := hashlib.sha256(content).hexdigest(), len(content)) as writer:
            writer.write(content)
            writer.finish()
        return digest, b""

    def read_log(self, result: Result, kind: str, form: LogFormat, start: int) -> Iterator[bytes]:
        """Yields one of `Result.logs` from an offset."""
        digest, data = result.logs.get(kind, ("", b""))
        if not digest:
            yield b"".join(form.encode(*part) for part in FrameDecoder().feed(data))[start:]
            return
        with closing(LogReader(self.link_as(digest, ""), form, start)) as reader:
            while (chunk := reader.read()) is not None:
                yield chunk

    def put(self, result: Result, peer: str) -> None:
        """Durably records a result whose files are stored, in place of its partial transcript."""
        name, job, fence = result.row.name.removesuffix(PARTIAL_SUFFIX), *result.key[1:]
        with self._lock:
            earlier = self.latest(name + PARTIAL_SUFFIX, job, fence, 0, "")
            if result.is_partial:
                is_older = earlier and covered_bytes(result.logs) < covered_bytes(earlier.logs)
                if is_older or self.latest(name, job, fence, 0, ""):
                    return  # A longer copy or the final result has arrived first.
            self._insert(result, peer)
            if earlier is not None:
                self._discard(earlier, result)

    def _discard(self, partial: Result, successor: Result) -> None:
        self._used_bytes -= self._size_bytes(partial, msgspec.json.encode(partial))
        if not successor.is_partial:
            self._run("DELETE FROM results WHERE name = ? AND job = ? AND fence = ?", *partial.key)
        for digest in {*partial.digests} - {*successor.digests}:
            self.delete(digest)

    def _size_bytes(self, result: Result, data: bytes) -> int:
        return len(data) + sum(self.find(digest) or 0 for digest in result.digests)

    def _insert(self, result: Result, peer: str) -> None:
        row, data = result.row, msgspec.json.encode(result)
        self.check_room(len(data))
        size = self._size_bytes(result, data)
        values = (peer, result.stored_s, size, " ".join(result.digests), data)
        if self._database is None:
            self._index.touch(0o600)
        self._run("REPLACE INTO results VALUES (?,?,?,?,?,?,?,?)", *result.key, *values)
        self._used_bytes += size
        if row.fence > ATTEMPTS_MAX:  # A service may restart forever.
            oldest = (row.name, row.id, row.fence - ATTEMPTS_MAX)
            self._run("DELETE FROM results WHERE name = ? AND job = ? AND fence < ?", *oldest)

    def set_peers(self, peers: Mapping[ResultKey, str]) -> None:
        """Records the `peer` of each result, in one transaction."""
        update = "UPDATE results SET peer = ? WHERE name = ? AND job = ? AND fence = ?"
        with self._connection() as database:
            if database is not None:
                with database:
                    database.execute("BEGIN")
                    database.executemany(update, [(peer, *key) for key, peer in peers.items()])

    def latest(self, name: str, job: str, fence: int, pid: int, node: str) -> Result | None:
        """Returns the newest result of a name that matches the arguments that are set."""
        query = (
            "SELECT result FROM results WHERE name = ? AND ? IN ('', job) AND ? IN (0, fence) "
            "ORDER BY stored_s DESC"
        )
        found = (_decode(data) for (data,) in self._run(query, name, job, fence))
        return next((r for r in found if pid in (0, r.row.pid) and node in ("", r.row.node)), None)

    def peers(self) -> set[str]:
        return {peer for (peer,) in self._run("SELECT DISTINCT peer FROM results")}

    def shared_with(self, peer: str, after: int) -> dict[int, Result]:
        """Returns a page of the results that have a `peer`, by position."""
        query = "SELECT rowid, result FROM results WHERE peer = ? AND rowid > ? ORDER BY 1 LIMIT 8"
        return {position: _decode(data) for position, data in self._run(query, peer, after)}

    def expire(self) -> None:
        """Deletes old results, and the files that no result needs."""
        if times := self._run("SELECT DISTINCT CAST(stored_s / 60 AS INT) * 60 + 60 FROM results"):
            age_s = read_clock(self._index.parent, self.clock).age_s
            old = (time_s for (time_s,) in times if age_s(time_s) > RESULT_DAYS * 86_400)
            self._run("DELETE FROM results WHERE stored_s < ?", max(old, default=0))
        kept = self._run("SELECT digests, SUM(size_bytes) FROM results GROUP BY digests")
        self._used_bytes = sum(size for _, size in kept)
        self.sweep({digest for digests, _ in kept for digest in digests.split()})

    def _run(self, statement: str, *values: object) -> list[Any]:
        with self._connection() as database:
            return [] if database is None else database.execute(statement, values).fetchall()

    @contextmanager
    def _connection(self) -> Generator[sqlite3.Connection | None]:
        """Locks the index. Yields None if no result has ever been stored."""
        try:
            with self._lock:
                if self._database is None and self._index.exists():
                    new = sqlite3.connect(
                        self._index, isolation_level=None, check_same_thread=False
                    )
                    new.executescript(_SCHEMA)
                    weakref.finalize(self, new.close)
                    self._database = new
                yield self._database
        except sqlite3.Error as error:
            raise InsufficientStorage(f"failed to use {self._index}: {error}") from error


_decode: Final = msgspec.json.Decoder(Result).decode
