"""The state database: key-value tables in SQLite, with a single writer.

Callers stage changes in tables, and `commit` writes them in one durable transaction. The daemon
commits before sending messages, so a crash never loses acknowledged credits.

If the disk is full, a commit uses the `DiskReserve`. If that fails too, nothing is written and the
transaction is retried later (`MX2007`). Any other error leaves the disk's contents unknown, so the
daemon must exit and recover on its next start (`MX2008`).

A deleted row can survive in three places, which matters for tables with secrets: in freed space
(see `secure_delete`), in a page that it has moved out of (see `Store.table`), and in the
write-ahead log (see `Store.scrub_if_due`).
"""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing, suppress
from heapq import merge
from itertools import groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

import msgspec

from maxwell.errors import NodeError
from maxwell.records.api.database_version import DATABASE_VERSION, check_database_version
from maxwell.records.stored_paths import decode_path, encode_path
from maxwell.util.clock import SYSTEM_CLOCK

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from pathlib import Path

    from maxwell.node.storage.disk_reserve import DiskReserve
    from maxwell.util.clock import Clock

APPLICATION_ID: Final = 0x4D58574C
"""The SQLite application ID of a state database: `MXWL` in ASCII."""
CACHE_KIB: Final = 8 << 10
JOURNAL_BYTES_KEPT: Final = 16 << 20
"""Size to which SQLite truncates a larger write-ahead log."""
SCRUB_INTERVAL_S: Final = 2.0
"""Minimum interval between the checkpoints that remove deleted secrets from the files."""
OPEN_BYTES_MIN: Final = 1 << 20
"""With less free space, a failure to open the database is attributed to a full disk."""
PIECE_BYTES_MIN: Final = 4 << 10
"""The first piece of the reserve that a commit takes. Each further one is twice as large."""
_PAGE_ROWS: Final = 256
_LOCKED_HINT: Final = "close the program that has locked the database, such as a sqlite3 shell"
_RETRY_HINTS: Final = {
    sqlite3.SQLITE_FULL: "free some disk space",
    sqlite3.SQLITE_BUSY: _LOCKED_HINT,
    sqlite3.SQLITE_LOCKED: _LOCKED_HINT,
}
"""The remedy for each result code after which a commit can be retried."""
_PRIMARY_CODE: Final = 0xFF
"""Mask that extracts the primary code from an extended SQLite result code."""


def _keep_rows(connection: sqlite3.Connection) -> None:
    """Migrates to a version whose new tables start empty and whose new fields have defaults.

    The new number only stops a release that would ignore them.
    """
    del connection


MIGRATIONS: Final[tuple[Callable[[sqlite3.Connection], None], ...]] = (_keep_rows,) * 7
"""Schema migrations; entry N upgrades version N to N + 1. They run in one transaction."""
assert len(MIGRATIONS) == DATABASE_VERSION, "BUG: each schema version needs a migration"


def _key_range(prefix: str) -> tuple[str, str]:
    return prefix, prefix[:-1] + chr(ord(prefix[-1]) + 1)


class CommitStats(msgspec.Struct):
    """Commit statistics of the state database."""

    commits: int = 0
    rows: int = 0
    commit_ns: int = 0
    by_ms: dict[int, int] = {}
    """Histogram of commit latency in milliseconds, rounded up to a power of two."""


class Table[K: (int, str), T]:
    """A key-value table. Values are serialized at commit time, not on assignment.

    If `is_binding` is true, changes must be committed before they are acknowledged. Otherwise they
    wait for the next regular commit. `indent` is whitespace to store before each value, and more
    whitespace rounds its size up to a multiple of `block_bytes`.
    """

    def __init__(
        self,
        store: Store,
        name: str,
        kind: type[T],
        *,
        is_binding: bool,
        indent: bytes = b"",
        block_bytes: int = 1,
    ) -> None:
        self.is_binding: Final = is_binding
        self._indent = indent
        self._block_bytes = block_bytes
        self._store = store
        self.name: Final = name
        # Unlike REPLACE, an update of a row whose size is unchanged writes only the changed pages.
        self._upsert = (
            f"INSERT INTO {name} VALUES (?, ?) "  # noqa: S608 - trusted table name
            "ON CONFLICT (key) DO UPDATE SET value = excluded.value"
        )
        self._encoder = msgspec.json.Encoder(enc_hook=encode_path)
        self._decoder = msgspec.json.Decoder(kind, dec_hook=decode_path)
        self._changed: dict[K, T] = {}
        self._bulk: list[Mapping[K, T]] = []
        """The arguments of `set_all`, oldest first. `_changed` overrides them, and both override
        the deletions in `_dropped` and `deleted_prefixes`, which a commit applies first."""
        self._dropped: set[K] = set()
        self.deleted_prefixes: Final[list[str]] = []
        self.on_commit: Callable[[dict[K, T], set[K]], None] | None = None
        """Receives the rows that a commit wrote, and the keys that it deleted before that."""
        self.stored_form: Callable[[T], T] | None = None
        """Returns what to write in place of a staged row."""

    def load(self) -> dict[K, T]:
        """Returns all committed rows in key order; raises `NodeError` (MX2008) if corrupt."""
        return {key: self._decode(key, value) for key, value in self._store.rows(self.name)}

    def get(self, key: K) -> T | None:
        """Returns a row as the next commit will leave it; raises `NodeError` like `load`."""
        if key in self._changed:
            return self._changed[key]
        for rows in reversed(self._bulk):
            if (row := rows.get(key)) is not None:
                return row
        if key in self._dropped or str(key).startswith(tuple(self.deleted_prefixes)):
            return None
        return next((self._decode(*row) for row in self._store.rows(self.name, key)), None)

    def with_prefix(self, start: str) -> dict[str, T]:
        return dict(self.scan(start))

    def scan(self, start: str) -> Iterator[tuple[str, T]]:
        """Yields what `get` would for each key that has the prefix `start`, in order."""
        staged = {str(key): row for key, row in self._changed.items() if str(key).startswith(start)}
        bulk = [
            ((str(key), row) for key, row in rows.items())
            for rows in reversed(self._bulk)
            if str(next(iter(rows))).startswith(start)
        ]
        deleted = tuple(self.deleted_prefixes)
        committed = (
            (key, self._decode(key, value))
            for key, value in self._store.rows_with_prefix(self.name, start)
            if not (key in staged or key in self._dropped or key.startswith(deleted))
        )
        newest_first = merge(sorted(staged.items()), *bulk, committed, key=itemgetter(0))
        # A key may be in several sources. `merge` is stable, so its first version is the newest.
        return (next(versions) for _, versions in groupby(newest_first, key=itemgetter(0)))

    def staged(self) -> Iterator[tuple[K, T]]:
        """Yields the rows that the next commit writes, in that order."""
        for rows in (*self._bulk, self._changed):
            yield from rows.items()

    def staged_keys(self) -> Iterator[K]:
        """Yields the keys that the next commit deletes singly or writes, some of them twice."""
        for keys in (self._dropped, *self._bulk, self._changed):
            yield from keys

    def encoded(self, start: str) -> Iterator[tuple[str, bytes]]:
        """Yields the committed rows whose key has the prefix `start`, in order and as JSON."""
        return self._store.rows_with_prefix(self.name, start)

    def _decode(self, key: K | str, value: bytes) -> T:
        try:
            return self._decoder.decode(value)
        except msgspec.MsgspecError as error:
            raise NodeError(
                f"failed to read the state database: {self.name} {key!r}: {error}",
                code="MX2008",
                hint="restore a backup with `maxwell restore`",
            ) from error

    def __setitem__(self, key: K, value: T) -> None:
        self._changed[key] = value
        self._store.mark_changed(self)

    def set_all(self, rows: Mapping[K, T]) -> None:
        """Stages rows without copying them. Only `delete_prefix` can take them back.

        Their keys must be in order, and have the same prefix.
        """
        for key in [key for key in self._changed if key in rows]:
            del self._changed[key]
        if rows:
            self._bulk.append(rows)
            self._store.mark_changed(self)

    def __delitem__(self, key: K) -> None:
        self._changed.pop(key, None)
        self._dropped.add(key)
        self._store.mark_changed(self)

    def apply(self, changes: Mapping[K, T | None]) -> None:
        """Stages several rows; None marks a deletion."""
        for key, value in changes.items():
            if value is None:
                del self[key]
            else:
                self[key] = value

    def keep_smallest(self, count: int) -> None:
        """Deletes all but the `count` rows with the smallest integer values, without staging."""
        self._store.keep_smallest(self.name, count)

    def delete_prefix(self, start: str) -> None:
        for key in [key for key in self._changed if str(key).startswith(start)]:
            del self._changed[key]
        self._bulk = [rows for rows in self._bulk if not str(next(iter(rows))).startswith(start)]
        self.deleted_prefixes.append(start)
        self._store.mark_changed(self)

    @property
    def has_deletions(self) -> bool:
        return bool(self._dropped or self.deleted_prefixes)

    def write(self, connection: sqlite3.Connection) -> int:
        """Writes staged changes in the open transaction and returns the row count."""
        for start in self.deleted_prefixes:
            query = f"DELETE FROM {self.name} WHERE key >= ? AND key < ?"  # noqa: S608 - trusted table name
            connection.execute(query, _key_range(start))
        # Delete first, because a deleted key may have been set again.
        if self._dropped:
            deleted = ((key,) for key in self._dropped)
            connection.executemany(f"DELETE FROM {self.name} WHERE key = ?", deleted)  # noqa: S608 - trusted table name
        for rows in filter(None, (*self._bulk, self._changed)):
            stored = map(self.stored_form, rows.values()) if self.stored_form else rows.values()
            values = map(self._encoder.encode, stored)
            if self._block_bytes > 1 or self._indent:
                values = map(self._padded, values)
            connection.executemany(self._upsert, zip(rows, values, strict=True))
        return len(self._changed) + len(self._dropped) + sum(map(len, self._bulk))

    def _padded(self, value: bytes) -> bytes:
        return b"".join((self._indent, value, b" " * (-len(value) % self._block_bytes)))

    def clear_staged(self) -> None:
        if self.on_commit is not None:
            self.on_commit(self._changed, self._dropped)
        self._changed.clear()
        self._bulk.clear()
        self._dropped.clear()
        self.deleted_prefixes.clear()


class Store:
    """Opens or creates a state database.

    Args:
        path: the database file. The caller must lock its directory.
        clock: the clock of the node that owns the database.
        connection_type: the class through which the file is accessed.
        migrations: overrides the schema migrations, for tests.
        is_read: whether the database is only read, in which case a daemon may be using it.
        keeps_version: whether to leave an older database unmigrated, so that the release that
            wrote it can still read it.

    Attributes:
        written_s: Unix time of the last write before the database was opened.
        is_binding: whether a staged change must be committed before messages are sent.
        reserve: the space that commits may use once the disk is full.

    Raises:
        NodeError: MX2007 if the disk is full, MX2008 if the file is inaccessible or not a state
            database, MX2009 if a newer version of Maxwell wrote it.
    """

    def __init__(
        self,
        path: Path,
        *,
        clock: Clock = SYSTEM_CLOCK,
        connection_type: type[sqlite3.Connection] = sqlite3.Connection,
        migrations: Sequence[Callable[[sqlite3.Connection], None]] = MIGRATIONS,
        is_read: bool = False,
        keeps_version: bool = False,
    ) -> None:
        self.path: Final = path
        self.clock: Final = clock
        self.stats: Final = CommitStats()
        self._changed: dict[Table[Any, Any], None] = {}
        self.is_binding = False
        self.reserve: DiskReserve | None = None
        self.before_commit: (
            Callable[[sqlite3.Connection, Mapping[str, Table[Any, Any]]], None] | None
        ) = None
        """Can add to each transaction, after the changed tables have been written to it."""
        self._commit_callbacks: list[Callable[[], None]] = []
        self._secret_tables: dict[str, Table[Any, Any]] = {}
        self._needs_scrub = False
        self._scrub_due_s = 0.0
        self.written_s: Final = max(map(_mtime_s, (path, path.with_name(f"{path.name}-wal"))))
        try:
            with suppress(FileExistsError):
                _create_private(path)
            if not is_read and path.is_file():
                with suppress(OSError):  # A database copied into place may be world-readable.
                    path.chmod(path.stat().st_mode & 0o600)
            self._connection = sqlite3.connect(
                path, isolation_level=None, timeout=0, factory=connection_type
            )
            try:
                self._open(migrations, is_read=is_read, keeps_version=keeps_version)
            except BaseException:
                self._connection.close()
                raise
        except OSError as error:
            raise self._startup_error(error.strerror) from error
        except sqlite3.Error as error:
            raise self._startup_error(str(error)) from error

    def _open(
        self,
        migrations: Sequence[Callable[[sqlite3.Connection], None]],
        *,
        is_read: bool,
        keeps_version: bool,
    ) -> None:
        execute = self._connection.execute
        application_id, version = (
            execute(f"PRAGMA {name}").fetchone()[0] for name in ("application_id", "user_version")
        )
        is_new = not execute("SELECT 1 FROM sqlite_schema").fetchone() and application_id == 0
        if not is_new and application_id != APPLICATION_ID:
            raise NodeError(
                f"{self.path} is not a Maxwell state database",
                code="MX2008",
                hint="choose another directory with --state",
            )
        check_database_version(self.path, version, len(migrations))
        # SQLite keeps less than a quarter page of a row in the B-tree, and the rest in overflow.
        self._secret_indent: bytes = b" " * (execute("PRAGMA page_size").fetchone()[0] // 4)
        if is_read:
            return
        execute("PRAGMA journal_mode = WAL")
        execute("PRAGMA synchronous = FULL")
        execute("PRAGMA secure_delete = ON")  # The default depends on how SQLite was built.
        execute("PRAGMA temp_store = MEMORY")  # `rebuild` must not copy secrets to /var/tmp.
        execute(f"PRAGMA cache_size = -{CACHE_KIB}")
        execute(f"PRAGMA journal_size_limit = {JOURNAL_BYTES_KEPT}")
        if version < len(migrations) and (is_new or not keeps_version):
            execute("BEGIN IMMEDIATE")
            for number, migrate in enumerate(migrations[version:], start=version + 1):
                migrate(self._connection)
                execute(f"PRAGMA user_version = {number}")
            execute(f"PRAGMA application_id = {APPLICATION_ID}")
            execute("COMMIT")

    def _startup_error(self, why: str | None) -> NodeError:
        """Distinguishes a full disk, which SQLite may report as an I/O error, from a fault."""
        with suppress(OSError):
            disk = os.statvfs(self.path.parent)
            is_full = disk.f_blocks and disk.f_bavail * disk.f_frsize < OPEN_BYTES_MIN
            if is_full or (disk.f_files and not disk.f_favail):
                return NodeError(
                    f"failed to open the state database {self.path}: the disk is full ({why})",
                    code="MX2007",
                    hint="free some disk space and start the node again",
                )
        return self._fatal_error(why)

    def _fatal_error(self, why: str | None) -> NodeError:
        return NodeError(
            f"failed to access the state database {self.path}: {why}",
            code="MX2008",
            hint="check the disk, or restore a backup with `maxwell restore`",
        )

    # Tables.

    def table[T](
        self,
        name: str,
        kind: type[T],
        *,
        is_binding: bool = False,
        has_secrets: bool = False,
        block_bytes: int = 1,
    ) -> Table[Any, T]:
        """Returns a table with integer or string keys, creating it if missing.

        With `has_secrets`, `scrub_if_due` removes every trace of deleted rows. When SQLite
        rebalances a B-tree, it leaves copies of rows that even `secure_delete` does not erase. It
        never moves overflow pages, so leading whitespace, which JSON ignores, puts values there.

        Set `block_bytes` for large rows that change often and by little; see `Table`.
        """
        self.create_table(name)
        indent = self._secret_indent if has_secrets else b""
        table = Table[Any, T](
            self, name, kind, is_binding=is_binding, indent=indent, block_bytes=block_bytes
        )
        if has_secrets:
            self._secret_tables[name] = table
        return table

    def create_table(self, name: str) -> None:
        """Creates a table if it is missing, without giving its rows a type."""
        assert name.isidentifier(), "table names must be identifiers"
        try:
            self._connection.execute(
                f"CREATE TABLE IF NOT EXISTS {name} (key PRIMARY KEY NOT NULL, value NOT NULL) "
                "WITHOUT ROWID"
            )
        except sqlite3.Error as error:
            raise self._startup_error(str(error)) from error

    def has_table(self, name: str) -> bool:
        """Returns whether a table exists, without creating it."""
        query = "SELECT 1 FROM sqlite_schema WHERE type = 'table' AND name = ?"
        return self._connection.execute(query, (name,)).fetchone() is not None

    def rows(self, name: str, *key: int | str) -> list[tuple[Any, bytes]]:
        """Returns a table's committed rows, or the one with `key`, without decoding them."""
        query = f"SELECT key, value FROM {name} {'WHERE key = ?' if key else 'ORDER BY key'}"  # noqa: S608 - trusted table name
        try:
            return self._connection.execute(query, key).fetchall()
        except sqlite3.Error as error:
            raise self._fatal_error(str(error)) from error

    def rows_with_prefix(self, name: str, start: str) -> Iterator[tuple[str, bytes]]:
        """Implements `Table.encoded`. It reads in pages, so that no query stays open."""
        query = f"SELECT key, value FROM {name} WHERE key >= ? AND key < ? ORDER BY key LIMIT ?"  # noqa: S608 - trusted table name
        first, end = _key_range(start)
        while True:
            try:
                rows = self._connection.execute(query, (first, end, _PAGE_ROWS + 1)).fetchall()
            except sqlite3.Error as error:
                raise self._fatal_error(str(error)) from error
            yield from rows[:_PAGE_ROWS]
            if len(rows) <= _PAGE_ROWS:
                return
            first = rows[-1][0]

    def keep_smallest(self, name: str, count: int) -> None:
        """Implements `Table.keep_smallest`. If the disk is full, the rows stay."""
        kept = f"SELECT key FROM {name} ORDER BY CAST(value AS INTEGER) LIMIT ?"  # noqa: S608 - trusted table name
        with suppress(sqlite3.OperationalError):
            self._connection.execute(f"DELETE FROM {name} WHERE key NOT IN ({kept})", (count,))  # noqa: S608 - trusted table name

    @property
    def is_changed(self) -> bool:
        return bool(self._changed)

    def mark_changed(self, table: Table[Any, Any]) -> None:
        self._changed[table] = None
        self.is_binding |= table.is_binding

    def after_commit(self, callback: Callable[[], None]) -> None:
        """Registers a callback to run after every successful commit."""
        self._commit_callbacks.append(callback)

    # Transactions.

    def commit(self) -> None:
        """Atomically commits all staged changes.

        Raises:
            NodeError: MX2007 if the disk is full or the database is locked, in which case the
                changes stay staged; MX2008 on any other error.
        """
        if not (changed := self._changed):
            return
        start_ns = self.clock.monotonic_ns()
        try:
            rows = self._write_changes()
        except sqlite3.Error as error:
            if hint := _RETRY_HINTS.get(_result_code(error)):
                raise NodeError(
                    f"failed to write the state database {self.path}: {error}",
                    code="MX2007",
                    hint=f"{hint}; the node then resumes accepting work",
                ) from error
            raise self._fatal_error(str(error)) from error
        self._needs_scrub |= any(table.has_deletions for table in self._secret_tables.values())
        for table in changed:
            table.clear_staged()
        self._changed, self.is_binding = {}, False
        self._record_commit(self.clock.monotonic_ns() - start_ns, rows)
        for callback in self._commit_callbacks:
            callback()

    def _write_changes(self) -> int:
        """Runs the transaction, making room for it on a full disk. Returns the number of rows."""
        execute, piece_bytes = self._connection.execute, 0  # The first retry takes no reserve.
        while True:
            try:
                execute("BEGIN IMMEDIATE")
                rows = sum(table.write(self._connection) for table in self._changed)
                if self.before_commit is not None:
                    self.before_commit(self._connection, {t.name: t for t in self._changed})
                execute("COMMIT")
            except sqlite3.Error as error:
                with suppress(sqlite3.Error):
                    execute("ROLLBACK")
                if _result_code(error) != sqlite3.SQLITE_FULL or self.reserve is None:
                    raise
                if piece_bytes and not self.reserve.release(piece_bytes):
                    raise
            else:
                return rows
            with suppress(sqlite3.Error):  # The log then starts again in the space that it has.
                execute("PRAGMA wal_checkpoint(RESTART)")
            piece_bytes = 2 * piece_bytes or PIECE_BYTES_MIN

    @property
    def is_disk_full(self) -> bool:
        """See `DiskReserve.is_full`."""
        return self.reserve is not None and self.reserve.is_full

    def _record_commit(self, took_ns: int, rows: int) -> None:
        stats = self.stats
        stats.commits += 1
        stats.rows += rows
        stats.commit_ns += took_ns
        bound_ms = 1 << max(0, (took_ns - 1) // 1_000_000).bit_length()
        stats.by_ms[bound_ms] = stats.by_ms.get(bound_ms, 0) + 1

    # Erasing secrets.

    def scrub_if_due(self, *, force: bool = False) -> None:
        """Empties the write-ahead log if secrets were deleted, at most once per interval.

        Only a checkpoint erases them in the database file, and only truncation in the log. This
        never waits: if a reader (such as a backup) or a disk error prevents it, a later call does.
        """
        if not self._needs_scrub or not (force or self.clock.monotonic_s() >= self._scrub_due_s):
            return
        if self.is_disk_full and not force:
            return  # The log might not get its space back.
        with suppress(sqlite3.Error):  # The log stays valid, and commits report a failing disk.
            is_blocked = self._connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0]
            self._needs_scrub = bool(is_blocked)
        self._scrub_due_s = self.clock.monotonic_s() + SCRUB_INTERVAL_S

    def rebuild(self) -> None:
        """Rewrites the database without the deleted rows that a crash or an older release left.

        The time is proportional to the database's size, so call this only at startup. Without disk
        space for a copy, only the log is emptied.
        """
        execute = self._connection.execute
        with suppress(sqlite3.Error):
            for name in self._secret_tables:
                update = f"UPDATE {name} SET value = CAST(? || value AS BLOB)"  # noqa: S608 - trusted table name
                execute(f"{update} WHERE substr(value, 1, 1) != x'20'", (self._secret_indent,))
            execute("VACUUM")
        self._needs_scrub = True
        self.scrub_if_due(force=True)

    def copy(self, target: Path) -> None:
        """Writes a consistent copy to a new file with mode 0600, while the store is in use.

        Raises:
            NodeError: MX2008 if the store is corrupt or the copy cannot be written.
        """
        try:
            _create_private(target)  # SQLite would create it with mode 0644.
            with closing(sqlite3.connect(target)) as other:
                self._connection.backup(other)
                other.execute("VACUUM")  # Free pages can hold the secrets of finished jobs.
        except (OSError, sqlite3.Error) as error:
            raise NodeError(f"failed to copy {self.path}: {error}", code="MX2008") from error

    def close(self) -> None:
        """Closes the database and discards uncommitted changes."""
        self._connection.close()


def _result_code(error: sqlite3.Error) -> int:
    return getattr(error, "sqlite_errorcode", 0) & _PRIMARY_CODE


def _create_private(path: Path) -> None:
    os.close(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600))


def _mtime_s(path: Path) -> float:
    try:
        return path.stat().st_mtime
    except OSError:
        return 0.0
