"""Signs a run's tasks, settings, results, exits and logs in the transaction that stores them.

`maxwell.market.receipts.result_statement` has the format, and `maxwell.batch.runs.signed_results`
checks it. In each commit, `_sign` appends the digests of the changed rows of `LARGE_TABLES`, of
exits and of logs to a hash chain, the journal. It then signs a statement with the chain's end and
one digest of all rows of `SMALL_TABLES`. `_next` is that statement until the commit succeeds.
"""

from __future__ import annotations

import os
import sqlite3
import weakref
from contextlib import closing, suppress
from itertools import batched, chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec.structs import replace

from maxwell.errors import ConfigError
from maxwell.gateway.shared.usage_files import usage_files
from maxwell.market.receipts.result_statement import (
    EXITS_TABLE,
    HISTORY_TABLE,
    JOURNAL_TABLE,
    LARGE_TABLES,
    LOGS,
    NO_LOG,
    SMALL_TABLES,
    STATEMENT_TABLE,
    Changes,
    LogDigest,
    LogDigests,
    ResultStatement,
    extend_chain,
    log_digest,
    read_result_statement,
    row_digest,
    set_digest,
)
from maxwell.records.api.call_log import CALLS_STREAM
from maxwell.records.api.state_dir import LATE_USAGE_DIR, LOGS_DIR
from maxwell.records.exit_archive import ARCHIVE_FILE, DAMAGE_CODES, ExitArchive
from maxwell.records.exit_compression import expand_record
from maxwell.records.log_files import log_path, open_segments, rotated_path
from maxwell.records.log_packs import PACKED_BYTES_MAX
from maxwell.records.run_directory import HISTORY_FILE
from maxwell.records.run_files import RunFiles
from maxwell.records.transcript_log import TRANSCRIPTS_STREAM
from maxwell.util.durability import sync_path
from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from maxwell.engine.job_status import ExitedProcess
    from maxwell.market.receipts.cose import Signer
    from maxwell.market.receipts.node_writer import LogPosition
    from maxwell.node.storage.database import Store, Table
    from maxwell.node.storage.redo_log import RedoLog
    from maxwell.records.api.models import Process

_ROWS_PER_ENTRY_MAX: Final = 1_000
_HISTORY_BYTES_MAX: Final = 8 << 20


class ResultSigner:
    """Signs every commit of a run's node. Its command must have checked the database before.

    Args:
        store: the state database, whose directory is in the run's.
        signer: has the user's key.
        position: the end of the node's records, which changes in place.

    Raises:
        BadReceipt: the database was signed with another key.
    """

    def __init__(self, store: Store, signer: Signer, position: LogPosition) -> None:
        self._store, self._signer, self._position = store, signer, position
        # If the run is moved, the open database moves with its logs.
        state_fd = os.open(store.path.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        weakref.finalize(self, os.close, state_fd)
        logs = Path(f"/proc/self/fd/{state_fd}", LOGS_DIR)
        self._log_directories = (logs, logs / TRANSCRIPTS_STREAM, logs / CALLS_STREAM)
        for name in (STATEMENT_TABLE, JOURNAL_TABLE, EXITS_TABLE, *SMALL_TABLES, *LARGE_TABLES):
            store.create_table(name)
        self._small = {  # The digest of each row of `SMALL_TABLES`, by table and key.
            (name, key): row_digest(name, key, value)
            for name in SMALL_TABLES
            for key, value in store.rows(name)
        }
        self._committed: ResultStatement | None = None
        for _, message in store.rows(STATEMENT_TABLE):
            self._committed = read_result_statement(message, signer.public_key, what="the results")
        self._next = ResultStatement(signed_unix_ns=0, maxwell=__version__)
        self._new_history: bytes | None = None  # The run's history file, until a commit has it.
        self._late_usage = usage_files(store.path.with_name(LATE_USAGE_DIR))
        self._extended: set[int] = set()  # The processes whose logs must be signed again.
        self._unflushed_directories: set[Path] = set()
        store.before_commit = self._sign
        store.after_commit(self._on_commit)

    def protect(self, redo: RedoLog) -> None:
        """Authenticates the redo log's records, and requires that once a commit has been signed."""
        key = self._signer.derive_key(b"maxwell redo log")
        redo.authenticate(key, is_required=self._committed is not None)

    def on_log_extended(self, pid: int) -> None:
        """Has the next commit sign a log again, although its process may have exited long ago."""
        self._extended.add(pid)

    def _on_commit(self) -> None:
        self._committed, self._new_history = self._next, None
        self._extended.clear()

    def _sign(self, database: sqlite3.Connection, staged: Mapping[str, Table[Any, Any]]) -> None:
        """Signs the open transaction. After a rollback it runs again, as changes stay staged."""
        self._update_small_rows(database, staged)
        changes = self._changes(database, staged)
        if (statement := self._committed) is None:
            statement = ResultStatement(signed_unix_ns=0, maxwell="")
            changes = chain(self._earlier_changes(database), changes)
        entries, digest = statement.entries, statement.chain
        for entry in map(msgspec.msgpack.encode, changes):
            entries, digest = entries + 1, extend_chain(digest, entry)
            _put(database, JOURNAL_TABLE, entries, entry)
        while self._unflushed_directories:  # Once for all the exits of a commit.
            with suppress(OSError):
                sync_path(self._unflushed_directories.pop())
        self._next = replace(
            self._next,
            signed_unix_ns=self._store.clock.wall_ns(),
            entries=entries,
            chain=digest,
            small_rows=set_digest(self._small.values()),
            records_end=self._position.last,
            has_late_calls=any(path.exists() for path in self._late_usage),
        )
        _put(database, STATEMENT_TABLE, 0, self._signer.sign(self._next.encoded()))

    def _update_small_rows(
        self, database: sqlite3.Connection, staged: Mapping[str, Table[Any, Any]]
    ) -> None:
        keys: list[tuple[str, int | str]] = []
        for name in filter(staged.__contains__, SMALL_TABLES):
            keys += [(name, key) for key in staged[name].staged_keys()]
            if staged[name].deleted_prefixes:
                keys += [row for row in self._small if row[0] == name]
        is_submitted = any(
            name == "batches" and (name, key) not in self._small for name, key in keys
        )
        if is_submitted or self._committed is None:
            self._new_history = self._history()
        if self._new_history:
            _put(database, HISTORY_TABLE, 0, self._new_history)
            keys.append((HISTORY_TABLE, 0))
        for name, key in keys:
            if digest := _stored_digest(database, name, key):
                self._small[name, key] = digest
            else:
                self._small.pop((name, key), None)

    def _history(self) -> bytes | None:
        with suppress(ConfigError), RunFiles(self._store.path.resolve().parents[1]) as files:
            return files.read(HISTORY_FILE, _HISTORY_BYTES_MAX)
        return None

    def _changes(
        self, database: sqlite3.Connection, staged: Mapping[str, Table[Any, Any]]
    ) -> Iterator[Changes]:
        for name in filter(staged.__contains__, LARGE_TABLES):
            if prefixes := staged[name].deleted_prefixes:
                yield Changes(name, [], prefixes)
            keys = staged[name].staged_keys()
            digests = ((key, _stored_digest(database, name, key)) for key in keys)
            yield from _entries(name, digests)
        exits = dict(staged[EXITS_TABLE].staged()) if EXITS_TABLE in staged else {}
        yield from _entries(EXITS_TABLE, (self._exit_of(database, *row) for row in exits.items()))
        pids = (pid for pid in self._extended if ("processes", pid) not in self._small)  # Exited.
        yield from _entries(LOGS, ((pid, self._flushed_logs(pid)) for pid in pids))

    def _exit_of(
        self, database: sqlite3.Connection, pid: int, exited: ExitedProcess
    ) -> tuple[int, bytes]:
        # Until an exit has its time, the process's logs may be incomplete.
        logs = self._flushed_logs(pid, exited.process) if exited.exited_ns else b""
        return pid, _stored_digest(database, EXITS_TABLE, pid) + logs

    def _earlier_changes(self, database: sqlite3.Connection) -> Iterator[Changes]:
        """Covers what a release that did not sign its commits has stored."""
        yield from _entries(
            EXITS_TABLE, _archived_digests(self._store.path.with_name(ARCHIVE_FILE))
        )
        for name in (*LARGE_TABLES, EXITS_TABLE):
            rows = database.execute(f"SELECT key, value FROM {name}")  # noqa: S608 - trusted table name
            yield from _entries(name, ((key, row_digest(name, key, value)) for key, value in rows))
        for _, boot in self._store.rows("life"):
            pids = range(1, msgspec.json.decode(boot).get("last_pid", 0) + 1)
            exited = (pid for pid in pids if ("processes", pid) not in self._small)
            yield from _entries(LOGS, ((pid, self._logs_of(pid).encoded()) for pid in exited))

    def _logs_of(self, pid: int) -> LogDigests:
        output, transcript, calls = (_digest(log_path(one, pid)) for one in self._log_directories)
        return LogDigests(output, transcript, calls)

    def _flushed_logs(self, pid: int, process: Process | None = None) -> bytes:
        """Returns the digest of a process's logs, and flushes them unless it can run again."""
        digests = self._logs_of(pid)
        if process is not None and _is_cheap_to_repeat(process, digests):
            return digests._replace(is_flushed=False).encoded()
        for directory, digest in zip(self._log_directories, digests.logs, strict=True):
            if digest.size_bytes:
                log = log_path(directory, pid)
                for path in (rotated_path(log), log):
                    with suppress(OSError):
                        sync_path(path)
                self._unflushed_directories.add(directory)
        return digests.encoded()


def _is_cheap_to_repeat(process: Process, logs: LogDigests) -> bool:
    """Returns whether a job's log may stay unflushed until it is packed with others.

    A flush could take longer than the job. After a power failure, a resume runs the job again; see
    `without_lost_answer`.
    """
    is_plain_success = process.cause == "exited" and process.exit_code == 0 and not process.judging
    has_only_output = logs.transcript == logs.calls == NO_LOG
    return is_plain_success and has_only_output and logs.output.size_bytes <= PACKED_BYTES_MAX


def _archived_digests(path: Path) -> Iterator[tuple[int, bytes]]:
    """Omits what is damaged, which no reader can see either."""
    if not path.exists():
        return
    try:
        with closing(ExitArchive(path)) as archive:
            for pid, record in archive.all_records():
                with suppress(ValueError):
                    yield pid, row_digest(EXITS_TABLE, pid, expand_record(record))
    except sqlite3.Error as error:
        if error.sqlite_errorcode not in DAMAGE_CODES:
            raise


def _digest(log: Path) -> LogDigest:
    try:
        return log_digest(open_segments(log))
    except OSError:  # The commit must go on, and no reader can see this log either.
        return NO_LOG


def _entries(table: str, digests: Iterable[tuple[Any, bytes]]) -> Iterator[Changes]:
    for part in batched(digests, _ROWS_PER_ENTRY_MAX, strict=False):
        yield Changes(table, list(part))


def _stored_digest(database: sqlite3.Connection, table: str, key: int | str) -> bytes:
    """Returns the digest of a row in the open transaction; empty if there is no such row."""
    query = f"SELECT value FROM {table} WHERE key = ?"  # noqa: S608 - trusted table name
    row = database.execute(query, (key,)).fetchone()
    return b"" if row is None else row_digest(table, key, row[0])


def _put(database: sqlite3.Connection, table: str, key: int, value: bytes) -> None:
    database.execute(f"INSERT OR REPLACE INTO {table} VALUES (?, ?)", (key, value))  # noqa: S608 - trusted table name
