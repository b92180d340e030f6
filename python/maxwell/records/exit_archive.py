"""The on-disk index of exited processes, by PID, name and exit time.

It is separate from the state database, so that history enlarges neither backups nor the commits
that start jobs.
"""

from __future__ import annotations

import sqlite3
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

ARCHIVE_FILE: Final = "exited.db"
DAMAGE_CODES: Final = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
_SCHEMA: Final = """
PRAGMA page_size = 16384; -- A record of 2 KiB would occupy a whole page of the default size.
PRAGMA auto_vacuum = FULL;
PRAGMA synchronous = FULL;
PRAGMA journal_mode = TRUNCATE;
PRAGMA cache_size = -512;
BEGIN;
CREATE TABLE IF NOT EXISTS exits (pid INTEGER PRIMARY KEY, exited_ns, size_bytes, name, record);
CREATE INDEX IF NOT EXISTS by_name ON exits (name);
CREATE INDEX IF NOT EXISTS by_time ON exits (exited_ns, size_bytes);
COMMIT;
"""


class ArchiveRow(NamedTuple):
    """An exited process. A log whose process is unknown has no name and no record."""

    pid: int
    exited_ns: int
    """The node's steady time."""
    size_bytes: int
    """The disk space of the row and of the process's logs."""
    name: str | None = None
    record: bytes | None = None
    """See `exit_compression`."""


class ExitArchive:
    """Opens or creates an archive. Every method can raise `sqlite3.Error`.

    Attributes:
        size_bytes: the total size of all rows.
    """

    def __init__(self, path: Path) -> None:
        path.touch(0o600)
        self._database = sqlite3.connect(path, timeout=0)
        try:
            self._database.executescript(_SCHEMA)
            total = self._database.execute("SELECT sum(size_bytes) FROM exits").fetchone()[0]
        except sqlite3.Error:
            self.close()
            raise
        self.size_bytes: int = total or 0

    def size_of(self, pid: int) -> int:
        """Returns a row's size, or 0 if it does not exist."""
        query = "SELECT size_bytes FROM exits WHERE pid = ?"
        return sum(size for (size,) in self._database.execute(query, (pid,)))

    def by_pid(self, pid: int) -> list[bytes]:
        """Returns the record with this PID, if there is one."""
        return self._records("SELECT record FROM exits WHERE pid = ?", pid)

    def by_name(self, name: str) -> list[bytes]:
        """Returns the latest record with this name, if there is one."""
        query = "SELECT record FROM exits WHERE name = ? ORDER BY pid DESC LIMIT 1"
        return self._records(query, name)

    def by_prefix(self, prefix: str, count_max: int) -> list[bytes]:
        """Returns the latest record of each name with a prefix, for the most recent names."""
        query = (
            "SELECT record FROM exits WHERE pid IN (SELECT max(pid) FROM exits "
            "WHERE name >= ? AND name < ? GROUP BY name ORDER BY 1 DESC LIMIT ?)"
        )
        return self._records(query, prefix, prefix + "\U0010ffff", count_max)

    def all_records(self) -> Iterator[tuple[int, bytes]]:
        """Yields every record with its PID."""
        return self._database.execute("SELECT pid, record FROM exits WHERE record NOT NULL")

    def _records(self, query: str, *values: int | str) -> list[bytes]:
        return [record for (record,) in self._database.execute(query, values) if record]

    def put(self, rows: Iterable[ArchiveRow]) -> None:
        """Adds or replaces rows in one durable transaction."""
        added = 0
        with self._database:
            self._database.execute("BEGIN")  # Otherwise, each lookup would lock the file again.
            for row in rows:
                added += row.size_bytes - self.size_of(row.pid)
                self._database.execute("INSERT OR REPLACE INTO exits VALUES (?, ?, ?, ?, ?)", row)
        self.size_bytes += added

    def oldest(self, *, before_ns: int, excess_bytes: int, count_max: int) -> list[int]:
        """Returns the oldest PIDs: those that exited before a time, or free enough space."""
        query = "SELECT pid, exited_ns, size_bytes FROM exits ORDER BY exited_ns LIMIT ?"
        pids: list[int] = []
        for pid, exited_ns, size_bytes in self._database.execute(query, (count_max,)):
            if exited_ns >= before_ns and excess_bytes <= 0:
                break
            excess_bytes -= size_bytes
            pids.append(pid)
        return pids

    def delete(self, pids: Iterable[int]) -> None:
        """Deletes rows in one transaction."""
        freed = 0
        with self._database:
            for pid in pids:
                freed += self.size_of(pid)
                self._database.execute("DELETE FROM exits WHERE pid = ?", (pid,))
        self.size_bytes -= freed

    def close(self) -> None:
        self._database.close()
