"""Backs up and restores the state database, and detects accidental rollbacks.

A fence file next to the database records its latest version. The daemon refuses a database that is
older than the fence or marked as a backup, because later earnings and charges would be lost
silently. `maxwell restore` accepts the rollback explicitly.
"""

from __future__ import annotations

import os
import sqlite3
import tempfile
from contextlib import closing, contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.energy.stored_core_power import store_core_power
from maxwell.errors import ConfigError, NodeError
from maxwell.gateway.shared.object_owners import PAGE_RECORDS, OwnerFile, Record
from maxwell.market.receipts.key import (
    DATA_VARIABLE,
    KEY_FILE,
    format_public_key,
    install_key,
    key_path,
    node_key,
    node_signer,
    read_private_key,
)
from maxwell.market.receipts.node_writer import LogPosition
from maxwell.node.rpc.ledger_messages import OWN, Holding
from maxwell.node.storage.backup_encryption import decrypt_rows, write_encrypted_copy
from maxwell.node.storage.database import Store
from maxwell.node.storage.redo_log import RedoLog, read_redo_file
from maxwell.node.storage.state import BootRecord
from maxwell.records.api.state_dir import (
    CORE_POWER_FILE,
    DATABASE_FILE,
    FENCE_FILE,
    OWNERS_FILE,
    StateDirectory,
)
from maxwell.records.segments import LogChunk
from maxwell.util.clock import SYSTEM_CLOCK
from maxwell.util.user_file_io import put_file

if TYPE_CHECKING:
    from collections.abc import Generator

    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

FENCE_INTERVAL_S: Final = 60.0
"""Minimum interval between updates of the version file that detects database rollbacks."""
RESTORE_PID_GAP: Final = 1_000_000
"""Number of process IDs that a restore skips, so that none is reused.

This is an upper bound on the IDs issued between two updates of the version file.
"""
REPLACED_DATABASE_FILE: Final = f"{DATABASE_FILE}.replaced"
"""File name under which a restore saves the previous database, unencrypted."""
_BACKUP_KEY: Final = "backup"
_TABLE: Final = "progress"
_ROW: Final = "node"


class DatabaseVersion(msgspec.Struct, frozen=True):
    """A version marker for the state database."""

    boot: int = 0
    written_s: int = 0
    """Unix time of the last write; never decreases."""
    last_pid: int = 0


class RollbackFence:
    """Records the state database's version in a separate file, to detect rollbacks.

    Raises:
        NodeError: MX2010 if the database is older than the fence or is a backup.
    """

    def __init__(self, directory: Path, store: Store) -> None:
        self._path = directory / FENCE_FILE
        self._clock = store.clock
        self._rows = store.table(_TABLE, DatabaseVersion)
        rows = self._rows.load()
        self._progress = rows.get(_ROW, DatabaseVersion())
        fence = _read(self._path)
        is_older = (self.boot, self.written_s) < (fence.boot, fence.written_s)
        if is_older or _BACKUP_KEY in rows:
            when = _format_time(self._progress.written_s)
            raise NodeError(
                f"the state database is a backup or is out of date: it was written at {when}, and "
                f"the node last ran at {_format_time(fence.written_s)}",
                code="MX2010",
                hint="run `maxwell restore` to accept this database and discard later changes",
            )
        self._synced_s = 0.0

    @property
    def boot(self) -> int:
        """The highest boot number that the node has used."""
        return self._progress.boot

    @property
    def written_s(self) -> int:
        """The Unix time of the latest commit; 0 for a new database."""
        return self._progress.written_s

    def advance(self, boot_record: BootRecord, now_s: float) -> None:
        """Advances the version stored in the database. Call before each transaction."""
        written_s = max(self._progress.written_s, int(now_s))
        progress = DatabaseVersion(boot_record.boot, written_s, boot_record.last_pid)
        # `RESTORE_PID_GAP` covers the IDs of one more second, which saves a write for each job.
        if (progress.boot, written_s) != (self._progress.boot, self._progress.written_s):
            self._progress = self._rows[_ROW] = progress

    def sync(self, *, force: bool = False) -> None:
        """Periodically saves the database's version for rollback detection. Call after commits."""
        now_s = self._clock.monotonic_s()
        if self._synced_s and now_s - self._synced_s < FENCE_INTERVAL_S and not force:
            return
        self._synced_s = now_s
        with suppress(OSError):  # If the disk is full, a later call retries.
            put_file(self._path, msgspec.json.encode(self._progress), mode=0o600)


class BackupResult(NamedTuple):
    """The result of `back_up`."""

    public_key: bytes
    """The public half of the signing key that `restore` requires."""
    is_migrated: bool
    """Whether the release that wrote the database refuses the backup, which it cannot decrypt."""


def back_up(directory: Path, target: Path) -> BackupResult:
    """Copies the state database of a node, which may be running, to a new file with mode 0600.

    The copy keeps the database's schema version if the release that wrote it can restore it. The
    variables of unfinished jobs are encrypted on the way, and only the target's disk needs room.

    Raises:
        ConfigError: MX1000 if the directory has no database or the target exists, MX2011 or MX1601
            if the node's signing key is needed and unavailable.
        NodeError: MX2008 if the database cannot be read or the backup cannot be written, MX2009 if
            a newer release wrote it.
    """
    database = directory / DATABASE_FILE
    if not database.is_file():
        raise ConfigError(
            f"no state database in {directory}", hint="specify the state directory with --node"
        )
    try:
        if target.exists():
            raise ConfigError(
                f"{target} already exists", hint="choose another path, or delete the file"
            )
        public_key = _public_key(database)
        with _temporary_database(target.parent) as temp_path:
            redo = read_redo_file(database)  # First, because a commit lets the node overwrite it.
            is_migrated = write_encrypted_copy(database, temp_path, public_key)
            with closing(Store(temp_path, keeps_version=True)) as copy:
                RedoLog.embed(copy, redo)
                rows = copy.table(_TABLE, DatabaseVersion)
                rows[_BACKUP_KEY] = rows.load().get(_ROW, DatabaseVersion())
                copy.commit()
            back_up_owners(directory, temp_path)
            temp_path.replace(target)
    except OSError as error:
        raise NodeError(f"failed to write {target}: {error.strerror}", code="MX2008") from error
    return BackupResult(public_key, is_migrated)


class RestoreResult(NamedTuple):
    """The result of `restore`."""

    backup_time: str
    last_active_time: str
    """When the node last wrote to the database that was replaced."""
    moved_records: Path | None
    """The new location of audit records that were signed with another key."""
    cancelled: int
    """The number of jobs and batches whose variables could not be decrypted."""


def restore(
    directory: Path, source: Path | None, *, key_file: Path | None = None, new_key: bool = False
) -> RestoreResult:
    """Restores a stopped node. The signing key is checked before anything is changed.

    Args:
        directory: the node's state directory; created if missing.
        source: a backup; None accepts the database that is already in the directory.
        key_file: the backup's signing key, to install on this machine.
        new_key: whether to continue with this machine's key if it is not the backup's. That
            cancels the unfinished jobs that have variables.

    Raises:
        ConfigError: MX1000 if there is no backup, MX2011 or MX1601 if its key is unavailable.
        NodeError: MX2003 if the node is running, MX2008 if the backup cannot be read or copied,
            MX2009 if a newer release wrote it.
    """
    origin = directory / DATABASE_FILE if source is None else source
    try:
        if not origin.is_file():
            raise ConfigError(f"backup not found: {origin}")
        key = check_key(_public_key(origin), key_file, new_key=new_key)
        with (
            closing(StateDirectory(directory)) as state,
            _temporary_database(state.path) as temp_path,
        ):
            redo = read_redo_file(origin)
            with closing(Store(origin, is_read=True)) as store:
                store.copy(temp_path)
            with closing(Store(temp_path, keeps_version=True)) as copy:
                RedoLog.embed(copy, redo)
            signing_key = key.to_install or (node_key() if key.public else None)
            cancelled = decrypt_rows(temp_path, signing_key, may_cancel=new_key)
            times = _pass_fence(temp_path, _read(state.path / FENCE_FILE))
            restore_owners(state.path, temp_path)
            key.install()
            moved = _move_foreign_records(state, key.public)
            if _public_key(temp_path) != key.public or not state.records.exists():
                _restart_audit_trail(temp_path)
            # `up` would take a database without this file for that of an old node.
            is_new = not (state.database.exists() or (state.path / FENCE_FILE).exists())
            if is_new and not (state.path / CORE_POWER_FILE).exists():
                store_core_power(state.path / CORE_POWER_FILE)
            _absorb_logs(state.database)
            if source is not None and state.database.exists():
                state.database.replace(state.path / REPLACED_DATABASE_FILE)
            temp_path.replace(state.database)
    except OSError as error:
        raise NodeError(f"failed to restore {origin}: {error}", code="MX2008") from error
    return RestoreResult(*times, moved, cancelled)


@contextmanager
def _temporary_database(parent: Path) -> Generator[Path]:
    """Yields a path in a private directory, which also hides SQLite's journal files."""
    with tempfile.TemporaryDirectory(prefix=".maxwell-", dir=parent) as directory:
        yield Path(directory, DATABASE_FILE)


def _public_key(database: Path) -> bytes:
    """Returns the key that a node last signed with; empty if it never signed anything."""
    with closing(Store(database, is_read=True)) as store:
        if not store.has_table(_TABLE):
            raise NodeError(f"invalid backup: {database} is empty", code="MX2008")
        positions = store.table("records", LogPosition).load() if store.has_table("records") else {}
        return positions.get(0, LogPosition()).public_key


def _move_foreign_records(state: StateDirectory, public_key: bytes) -> Path | None:
    """Moves the audit directory aside if its records were signed with a different key.

    An audit trail must use a single key. Returns the new path, or None if nothing was moved.
    """
    with suppress(NodeError):  # The database being replaced may be corrupt.
        has_history = state.database.is_file() and state.records.exists()
        if has_history and _public_key(state.database) not in (b"", public_key):
            target = tempfile.mkdtemp(prefix=f"{state.records.name}.replaced-", dir=state.path)
            return state.records.replace(target)
    return None


def _restart_audit_trail(database: Path) -> None:
    """Marks a restored database's audit log segment as complete, so that a new one is started.

    The old segment cannot be continued without its files and its signing key.
    """
    with closing(Store(database)) as store:
        outbox = store.table("outbox", LogChunk)
        for number, chunk in outbox.load().items():
            if chunk.is_signed:
                del outbox[number]
        positions = store.table("records", LogPosition)
        for number, position in positions.load().items():
            position.is_sealed = True
            positions[number] = position
        store.commit()


def _pass_fence(database: Path, fence: DatabaseVersion) -> tuple[str, str]:
    """Raises a restored database's version to at least `fence`, to pass the rollback check.

    Returns the database's last-write time before and after the change.
    """
    with closing(Store(database)) as store:
        rows, boots = store.table(_TABLE, DatabaseVersion), store.table("life", BootRecord)
        last = rows.load().get(_ROW, DatabaseVersion())
        del rows[_BACKUP_KEY]
        # Boot numbers and process IDs issued after the backup must not be reused.
        boot = max(last.boot, fence.boot)
        last_pid = max(last.last_pid, fence.last_pid) + RESTORE_PID_GAP
        written_s = max(last.written_s, fence.written_s)
        rows[_ROW] = DatabaseVersion(boot, written_s, last_pid)
        boots[_ROW] = BootRecord(boot=boot, machine="", last_pid=last_pid)
        # In a cluster, the replicas are newer than the backup.
        holdings = store.table("holdings", Holding)
        for home, holding in ({OWN: Holding()} | holdings.load()).items():
            holdings[home] = msgspec.structs.replace(holding, is_restored=True)
        store.commit()
    return _format_time(last.written_s), _format_time(written_s)


def _absorb_logs(database: Path) -> None:
    """Copies the redo and write-ahead logs into the database file, and removes the latter."""
    if database.exists():
        with suppress(NodeError), closing(Store(database, keeps_version=True)) as store:
            RedoLog.embed(store, read_redo_file(database))
    for end in ("wal", "shm"):
        database.with_name(f"{database.name}-{end}").unlink(missing_ok=True)


def _format_time(written_s: int) -> str:
    return datetime.fromtimestamp(written_s, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


def _read(path: Path) -> DatabaseVersion:
    try:
        return msgspec.json.decode(path.read_bytes(), type=DatabaseVersion)
    except OSError, msgspec.DecodeError:
        return DatabaseVersion()


def back_up_owners(state: Path, backup: Path) -> None:
    """Copies the records of who owns each object at a provider into a backup, or raises MX2008."""
    path = state / OWNERS_FILE
    if not path.exists():
        return
    try:
        with closing(OwnerFile(path)) as owners, closing(sqlite3.connect(backup)) as copy, copy:
            copy.execute("CREATE TABLE IF NOT EXISTS object_owners (id, holder, last_day)")
            records, position = owners.changes(0)
            while records:
                copy.executemany("INSERT INTO object_owners VALUES (?, ?, ?)", records)
                records, position = owners.changes(position)
    except sqlite3.Error as error:
        raise _failure(f"failed to back up {path}: {error}") from error


def restore_owners(state: Path, backup: Path) -> None:
    """Moves the records from a copy of a backup to a node, or raises `NodeError` (MX2008).

    The node keeps its later records, because the provider still has those objects.
    """
    path = state / OWNERS_FILE
    try:
        with closing(OwnerFile(path)) as owners, closing(sqlite3.connect(backup)) as copy:
            if not copy.execute("PRAGMA table_info(object_owners)").fetchall():
                return
            rows = copy.execute("SELECT * FROM object_owners ORDER BY id")
            while page := rows.fetchmany(PAGE_RECORDS):
                owners.add([Record(*row) for row in page], SYSTEM_CLOCK.wall_s())
            copy.executescript("DROP TABLE object_owners; VACUUM")
    except sqlite3.Error as error:
        raise _failure(f"failed to restore {path}: {error}") from error


def _failure(message: str) -> NodeError:
    hint = "check the free disk space; if that file is damaged, stop the node and move it aside"
    return NodeError(message, code="MX2008", hint=hint)


class RestoreKey(NamedTuple):
    """The key that the restored node will sign with."""

    public: bytes
    """Empty if the node will generate a key when it starts."""
    to_install: Ed25519PrivateKey | None = None

    def install(self) -> None:
        """Installs the key if this machine does not have it yet.

        Raises:
            ConfigError: MX2011 if another key has appeared since the check.
            OSError: it cannot be written.
        """
        if self.to_install is not None:
            install_key(self.to_install, key_path())
            if _local_key() != self.public:
                raise _occupied()


def check_key(required: bytes, key_file: Path | None, *, new_key: bool) -> RestoreKey:
    """Checks that a backup's signing key is available, without changing anything.

    Args:
        required: the public key recorded in the backup; empty accepts any key.
        key_file: a private key that the user supplied.
        new_key: whether this machine's key is acceptable even if it differs.

    Raises:
        ConfigError: MX2011 if the key is missing or wrong, MX1601 if it is unreadable.
    """
    local = _local_key()
    if key_file is None:
        if new_key or required in (b"", local):
            return RestoreKey(local)
        found = "is a different key" if local else "does not exist"
        raise ConfigError(
            f"the backup requires the signing key {format_public_key(required)}, but {key_path()} "
            f"{found}",
            code="MX2011",
            hint=f"pass the original machine's {KEY_FILE} with --key FILE; if it is lost, "
            "--new-key restores the node but invalidates its grants",
        )
    private = read_private_key(key_file)
    public = private.public_key().public_bytes_raw()
    if required not in (b"", public):
        raise ConfigError(
            f"the backup requires the signing key {format_public_key(required)}, but {key_file} "
            f"is {format_public_key(public)}",
            code="MX2011",
            hint="run `maxwell key --json` on the original machine to find the key's path",
        )
    if local not in (b"", public):
        raise _occupied()
    return RestoreKey(public, None if local else private)


def _local_key() -> bytes:
    return node_signer().public_key if os.path.lexists(key_path()) else b""


def _occupied() -> ConfigError:
    return ConfigError(
        f"refusing to replace the different signing key in {key_path()}",
        code="MX2011",
        hint=f"move that file away, or set {DATA_VARIABLE} to a new directory for both "
        "`maxwell restore` and `maxwell up`",
    )
