"""Checks the database and the logs of a run's stopped node against what that node has signed.

In each commit, the node signs a *statement* with one digest of the small tables, and the hash chain
of a *journal*, which has the digest of each change to a large table, an exit or a log. The check
replays that journal into a temporary database, `signed`, and compares the run's files with it.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from itertools import zip_longest
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from maxwell.batch.audit.signed_files import ChangedFile
from maxwell.batch.runs.saved_logs import log_name, log_segments
from maxwell.batch.runs.temporary_space import writing_temporary_files
from maxwell.batch.runs.untrusted_database import UntrustedDatabase
from maxwell.errors import ConfigError
from maxwell.market.receipts.key import run_signer
from maxwell.market.receipts.receipt import HASH_BYTES
from maxwell.market.receipts.result_statement import (
    DIGEST_BYTES,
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
from maxwell.records.api.state_dir import DATABASE_FILE, LOGS_DIR
from maxwell.records.exit_archive import ARCHIVE_FILE
from maxwell.records.exit_compression import expand_record
from maxwell.records.log_files import ATTACHED_BYTES_MAX
from maxwell.records.log_packs import PACKED_BYTES_MAX
from maxwell.records.run_directory import NODE_DIR
from maxwell.records.transcript_log import TRANSCRIPTS_STREAM

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.records.run_files import RunFiles

DATABASE_PATH: Final = f"{NODE_DIR}/{DATABASE_FILE}"
_ARCHIVE_PATH: Final = f"{NODE_DIR}/{ARCHIVE_FILE}"
_COLUMNS: Final = "(key PRIMARY KEY NOT NULL, value NOT NULL) WITHOUT ROWID"


class _Identity(msgspec.Struct):
    name: str
    pid: int


class _Exit(msgspec.Struct):
    """The part of an exit's record by which it is looked up."""

    process: _Identity


class SignedResults(NamedTuple):
    """The verified statement and history of a run's node."""

    statement: ResultStatement
    history: bytes | None
    """The run's `history.json` as of the latest submission that its node accepted."""
    processes: int
    """The number of processes whose logs were signed."""
    lost_pids: set[int]
    """The processes that lack a log or the record of their exit, if that was allowed."""


def require_signed_results(files: RunFiles) -> None:
    """Checks a run with the user's own key, unless the user has no lasting one.

    A log may be gone, as after a power failure, and so may the record of an exit, as after a full
    disk. Neither changes a verdict or a bill. If all else is as signed, this deletes the logs
    that were not flushed and are cut short. They cannot be verified, and their jobs run again.

    Raises:
        BadReceipt: see `check_results`.
        OSError: such a log cannot be deleted.
    """
    signer, warning = run_signer()
    if warning is not None:
        return
    cut_files: list[str] = []
    check_results(files, signer.public_key, may_lack_logs=True, cut_files=cut_files)
    if cut_files:
        for name in cut_files:
            (files.path / name).unlink()
        # A deleted file may have hidden a copy of its log in a pack, which is still unchecked.
        check_results(files, signer.public_key, may_lack_logs=True)


def has_signed_results(files: RunFiles) -> bool:
    """Returns whether a run has the database of a node that signed its commits."""
    with suppress(ConfigError), closing(UntrustedDatabase(files, DATABASE_PATH)) as database:
        return _only_value(database, STATEMENT_TABLE) is not None
    return False


def check_results(
    files: RunFiles,
    public_key: bytes,
    *,
    may_lack_logs: bool = False,
    cut_files: list[str] | None = None,
) -> SignedResults:
    """Verifies the tasks, settings, results, exits and logs, in constant memory.

    With `cut_files`, an unflushed log that is cut short counts as lost, and joins that list.

    Raises:
        BadReceipt: for the first that was changed, added or removed.
        NodeError: MX2007 if the temporary directory is full.
    """
    try:
        with (
            writing_temporary_files(),
            closing(UntrustedDatabase(files, DATABASE_PATH)) as database,
            closing(sqlite3.connect("")) as signed,  # It moves to a temporary file as it grows.
        ):
            if (message := _only_value(database, STATEMENT_TABLE)) is None:
                raise _changed("has no signature")
            statement = read_result_statement(message, public_key, what=DATABASE_PATH)
            _check_schema(database)
            _check_small_tables(database, statement)
            _replay_journal(database, statement, signed)
            for table in LARGE_TABLES:
                _check_table(database, table, signed)
            lost = _check_exits(files, database, signed)
            if lost and not may_lack_logs:
                raise ChangedFile.at(_ARCHIVE_PATH, "lacks the record of an exit that was signed")
            for pid, name in _missing_logs(files, statement, signed, cut_files):
                if not may_lack_logs:
                    raise ChangedFile.at(name, "is missing")
                lost.add(pid)
            processes = sum(1 for _ in _signed_digests(signed, LOGS))
            return SignedResults(statement, _only_value(database, HISTORY_TABLE), processes, lost)
    except (ConfigError, OSError, OverflowError, msgspec.MsgspecError, sqlite3.Error) as error:
        raise _changed(f"cannot be checked: {error}") from error


def _changed(problem: str) -> ChangedFile:
    return ChangedFile.at(DATABASE_PATH, problem)


def _rows(database: UntrustedDatabase, table: str) -> Iterator[tuple[Any, bytes]]:
    for key, value in database.rows(f"SELECT key, value FROM {table} ORDER BY key"):  # noqa: S608 - trusted table name
        yield key, value if isinstance(value, bytes) else str(value).encode()


def _only_value(database: UntrustedDatabase, table: str) -> bytes | None:
    return next((value for _, value in _rows(database, table)), None)


def _check_schema(database: UntrustedDatabase) -> None:
    """An index or a constraint could make a node read or keep other rows than were checked."""
    for name, definition in database.rows("SELECT name, sql FROM sqlite_schema"):
        if definition != f"CREATE TABLE {name} {_COLUMNS}":
            raise _changed(f"has a definition of {name!r:.80} that no node writes")


def _check_small_tables(database: UntrustedDatabase, statement: ResultStatement) -> None:
    digests = (row_digest(name, *row) for name in SMALL_TABLES for row in _rows(database, name))
    if set_digest(digests) != statement.small_rows:
        raise _changed("has other settings or totals than its node signed")


def _replay_journal(
    database: UntrustedDatabase, statement: ResultStatement, signed: sqlite3.Connection
) -> None:
    """Fills a table with the latest digest of each row."""
    signed.execute(
        "CREATE TABLE digests (name, key, digest, PRIMARY KEY (name, key)) WITHOUT ROWID"
    )
    decode = msgspec.msgpack.Decoder(Changes).decode
    entries, chain = 0, bytes(HASH_BYTES)
    for _, entry in _rows(database, JOURNAL_TABLE):
        entries, chain, changes = entries + 1, extend_chain(chain, entry), decode(entry)
        for prefix in changes.cleared:
            query = "DELETE FROM digests WHERE name = ?1 AND substr(key, 1, length(?2)) = ?2"
            signed.execute(query, (changes.table, prefix))
        signed.executemany("INSERT OR REPLACE INTO digests VALUES (?, ?, ?)", _digests_in(changes))
    if (entries, chain) != (statement.entries, statement.chain):
        raise _changed("has another journal of results than its node signed")


def _digests_in(changes: Changes) -> Iterator[tuple[str, int | str, bytes]]:
    """Yields the digests to store. That of an exit is followed by those of its job's logs."""
    for key, digest in changes.digests:
        yield changes.table, key, digest[:DIGEST_BYTES] if changes.table == EXITS_TABLE else digest
        if changes.table == EXITS_TABLE and (logs := digest[DIGEST_BYTES:]):
            yield LOGS, key, logs


def _signed_digests(signed: sqlite3.Connection, table: str) -> Iterator[tuple[Any, bytes]]:
    query = "SELECT key, digest FROM digests WHERE name = ? AND length(digest) ORDER BY key"
    return signed.execute(query, (table,))


def _check_table(database: UntrustedDatabase, table: str, signed: sqlite3.Connection) -> None:
    stored = ((key, row_digest(table, key, value)) for key, value in _rows(database, table))
    for found, expected in zip_longest(stored, _signed_digests(signed, table)):
        if found == expected:
            continue
        key = min(str(row[0]) for row in (found, expected) if row is not None)
        batch, _, index = key.partition("/")
        job = f"{batch}-{index.lstrip('0')}"[:200]
        noun = "task" if table == "batch_tasks" else "result"
        raise _changed(f"does not have the signed {noun} of {job!r}")


def _check_exits(
    files: RunFiles, database: UntrustedDatabase, signed: sqlite3.Connection
) -> set[int]:
    """Returns the signed exits that have no record. Each record must be as last signed.

    The archive is written after the commit. While the database has a record, it replaces the
    archive's, which may therefore be absent or outdated.
    """

    def require_signed(path: str, pid: object, record: bytes) -> None:
        """Deletes the digest that matches, so that only those of lost exits remain."""
        query = "DELETE FROM digests WHERE name = ? AND key = ? AND digest = ?"
        digest = row_digest(EXITS_TABLE, pid, record)
        if not signed.execute(query, (EXITS_TABLE, pid, digest)).rowcount:
            raise ChangedFile.at(path, f"does not have the signed exit of process {pid!r:.20}")

    decode = msgspec.json.Decoder(_Exit).decode
    recent: dict[int, _Exit] = {}
    for pid, record in _rows(database, EXITS_TABLE):
        require_signed(DATABASE_PATH, pid, record)
        recent[pid] = decode(record)
    try:
        for pid, name, record in _archived(files):
            if pid not in recent:
                require_signed(_ARCHIVE_PATH, pid, record)
            found = decode(record)
            if found.process.name != name or found != recent.get(pid, found):
                raise ChangedFile.at(_ARCHIVE_PATH, f"has another name for process {pid}")
    except (ConfigError, ValueError, RecursionError) as error:
        raise ChangedFile.at(_ARCHIVE_PATH, f"cannot be checked: {error}") from error
    return {pid for pid, _ in _signed_digests(signed, EXITS_TABLE)}


def _archived(files: RunFiles) -> Iterator[tuple[int, object, bytes]]:
    """Yields nothing if the node was stopped before it could create its archive."""
    if ARCHIVE_FILE not in files.names(NODE_DIR):
        return
    with closing(UntrustedDatabase(files, _ARCHIVE_PATH)) as archive:
        if archive.row("SELECT 1 FROM sqlite_schema") is None:
            return
        last = 0
        for pid, name, record in archive.rows("SELECT pid, name, record FROM exits ORDER BY pid"):
            if not isinstance(pid, int) or pid <= last:
                raise archive.error("its table is damaged")
            last = pid
            if record is not None:
                yield pid, name, expand_record(record)


def _missing_logs(
    files: RunFiles,
    statement: ResultStatement,
    signed: sqlite3.Connection,
    cut_files: list[str] | None,
) -> Iterator[tuple[int, str]]:
    """Yields the process and the path of each log that is gone. All others must be as signed."""
    folders = ("", TRANSCRIPTS_STREAM, CALLS_STREAM)  # A process's output, transcript and calls.
    used = {one for one in folders if files.names(f"{NODE_DIR}/{LOGS_DIR}/{one}".rstrip("/"))}
    for pid, encoded in _signed_digests(signed, LOGS):
        digests = LogDigests.decode(encoded)
        for folder, expected in zip(folders, digests.logs, strict=True):
            name, found = log_name(pid, folder), NO_LOG
            if folder in used:
                segments = (file for _, file in log_segments(files, name, ATTACHED_BYTES_MAX))
                if statement.has_late_calls and folder == CALLS_STREAM:
                    found = log_digest(segments, expected.size_bytes)
                else:
                    found = log_digest(segments)
            if found == expected:
                continue
            if cut_files is not None and not digests.is_flushed and _is_cut(files, name, expected):
                cut_files.append(name)
            elif found != NO_LOG:
                raise ChangedFile.at(name, "has changed since it was signed")
            yield pid, name


def _is_cut(files: RunFiles, name: str, expected: LogDigest) -> bool:
    """Returns whether a small log lacks its end. A file system may show zeros in its place."""
    log = files.read(name, PACKED_BYTES_MAX)
    return log is not None and len(log.rstrip(b"\0")) < expected.size_bytes
