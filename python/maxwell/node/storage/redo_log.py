"""Makes model calls durable between two commits of the state database.

A record takes one synchronous write to a preallocated file, where a commit rewrites a job's row and
the audit log's open batch. The next commit includes all that the records say. It also stores a new
generation, which makes them obsolete, so the file is then reused from its start.

A database that leaves the state directory, such as a backup, takes its records along in a table.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from maxwell.errors import NodeError
from maxwell.market.redo_records import FILE_BYTES, RedoRecord, decode_records, encode_record
from maxwell.records.api.state_dir import REDO_FILE
from maxwell.util.durability import sync_path

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.node.storage.database import Store

_GENERATION_TABLE: Final = "redo_generation"


class RedoLog:
    """The records since the last commit of `store`. Only a node that appends any has the file."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._path = store.path.with_name(REDO_FILE)
        self._generations = store.table(_GENERATION_TABLE, int)
        self._embedded = store.table("redo_records", list[RedoRecord])
        self._generation = self._generations.get(0) or 0
        self._descriptor: int | None = None
        self._write_key = self._read_key = b""
        self.used_bytes = 0

    def authenticate(self, key: bytes, *, is_required: bool) -> None:
        """Tags new records. If tags are required, a record with a wrong one counts as torn."""
        self._write_key, self._read_key = key, key if is_required else b""

    def read(self) -> list[RedoRecord]:
        """Returns the records that are yet to be replayed; raises like `read_redo_file`."""
        return self._decode(read_redo_file(self._store.path))

    @classmethod
    def embed(cls, store: Store, data: bytes) -> None:
        """Commits the records in a file's `data` to a database, which then ignores any file."""
        if store.has_table(_GENERATION_TABLE):
            log = cls(store)
            log._embedded[0] = log._decode(data)
            del log._generations[0]
            store.commit()

    def _decode(self, data: bytes) -> list[RedoRecord]:
        records = decode_records(data, self._generation, self._read_key)
        return [*(self._embedded.get(0) or []), *records]

    def append(self, record: RedoRecord) -> bool:
        """Returns whether the record is on disk. If not, the caller must commit instead."""
        data = encode_record(record, self._generation, self.used_bytes, self._write_key)
        offset, self.used_bytes = self.used_bytes, self.used_bytes + len(data)
        if self.used_bytes > FILE_BYTES or self._store.is_disk_full:
            return False
        try:
            if self._descriptor is None:
                self._descriptor = self._create()
            return os.pwrite(self._descriptor, data, offset) == len(data)
        except OSError:
            return False

    def restart(self) -> None:
        """Has the next commit make the records obsolete. Append nothing until it has succeeded."""
        # A plain counter would repeat after a backup has been restored.
        self._generation = max(self._generation + 1, self._store.clock.wall_ns())
        self._generations[0], self.used_bytes = self._generation, 0
        del self._embedded[0]

    def close(self) -> None:
        """Closes the file, and deletes it if all of its records are obsolete."""
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None
            if not (self.used_bytes or self._store.is_changed):
                with suppress(OSError):
                    self._path.unlink()

    def _create(self) -> int:
        """Fills the file, so that a record changes no metadata, and returns its descriptor."""
        self._path.touch(0o600)
        with self._path.open("wb", buffering=0) as file:
            file.write(bytes(FILE_BYTES))
            os.fsync(file.fileno())
        sync_path(self._path.parent)
        return os.open(self._path, os.O_WRONLY | os.O_DSYNC)


def read_redo_file(database: Path) -> bytes:
    """Returns the content of the redo log next to a database; empty if there is none.

    Raises:
        NodeError: MX2008 if the file is unreadable.
    """
    path = database.with_name(REDO_FILE)
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return b""
    except OSError as error:
        raise NodeError(
            f"failed to read {path}: {error.strerror}",
            code="MX2008",
            hint="check the disk and the file's permissions",
        ) from error
