"""The file that records which holder owns each object that a provider stores.

A node's gateway workers and its API process share the file. Records merge in any order, so peers
and backups can exchange them. The table `owners` has the records of 0.4.0, which are read in place.
They never expire, because they do not tell a file from a response. Each change gets the next
`position`, so a peer asks only for the changes after its cursor.
When two records of one object and holder merge, `DELETED` wins, or else the later `last_day`.
"""

from __future__ import annotations

import os
import sqlite3
import weakref
from functools import cached_property
from hashlib import sha256
from typing import TYPE_CHECKING, Final, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from pathlib import Path

FIND_PATH: Final = "/v1/cluster/object-owners/find"
SHARE_PATH: Final = "/v1/cluster/object-owners/share"
FILE_ERRORS: Final = (OSError, sqlite3.Error)
DAY_S: Final = 86_400
FOREVER: Final = 1_000_000
DELETED: Final = 0
NOBODY: Final = 0
"""The holder of an ID that a client has chosen for an item, which proves no ownership."""
RECORDS_KEPT: Final = 4_000_000
"""Expired records are dropped only beyond this number, since some servers keep objects longer."""
PAGE_RECORDS: Final = 2_000

_SCHEMA: Final = f"""
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
CREATE TABLE IF NOT EXISTS owners (id INTEGER, holder INTEGER, UNIQUE (id, holder));
CREATE TABLE IF NOT EXISTS records (
    position INTEGER PRIMARY KEY, id INTEGER, holder INTEGER, last_day INTEGER, UNIQUE (id, holder)
);
CREATE INDEX IF NOT EXISTS expiring ON records (last_day) WHERE last_day < {FOREVER};
CREATE TABLE IF NOT EXISTS cursors (peer TEXT PRIMARY KEY, position INTEGER);
CREATE TABLE IF NOT EXISTS totals AS SELECT 0 AS size, 0 AS position;
CREATE TRIGGER IF NOT EXISTS added AFTER INSERT ON records
    BEGIN UPDATE totals SET size = size + 1; END;
CREATE TRIGGER IF NOT EXISTS dropped AFTER DELETE ON records
    BEGIN UPDATE totals SET size = size - 1; END;
"""  # noqa: S608 - constants
_FIND: Final = f"""
SELECT id, holder, last_day FROM records WHERE id = :id
UNION ALL SELECT id, holder, {FOREVER} FROM owners WHERE id = :id
"""  # noqa: S608 - constants
_CHANGES: Final = f"""
SELECT position, id, holder, last_day FROM records WHERE position > :after
UNION ALL SELECT rowid, id, holder, {FOREVER} FROM owners WHERE rowid > :after
ORDER BY position LIMIT {PAGE_RECORDS}
"""  # noqa: S608 - constants
_MERGE: Final = f"""
INSERT INTO records SELECT :position, :id, :holder, :last_day
WHERE NOT EXISTS (SELECT 1 FROM owners WHERE id = :id AND holder = :holder)
ON CONFLICT (id, holder) DO UPDATE SET position = :position, last_day = :last_day
WHERE last_day != {DELETED} AND (:last_day = {DELETED} OR :last_day > last_day)
"""  # noqa: S608 - constants
_DROP_EXPIRED: Final = f"""
DELETE FROM records WHERE position IN (
    SELECT position FROM records WHERE last_day < ? AND last_day < {FOREVER}
    ORDER BY last_day LIMIT ?
)
"""  # noqa: S608 - constants


class Record(NamedTuple):
    """The digests of an object's ID and of its owner's name."""

    id: int
    holder: int
    last_day: int
    """The Unix day until which the record must be kept, or `FOREVER` or `DELETED`.

    A Gemini file has the Unix time of its upload in microseconds, which is beyond `FOREVER`.
    """

    @property
    def is_gemini_file(self) -> bool:
        """Whether a client may have chosen the ID, which is free again once the file expires."""
        return self.last_day > FOREVER


class Found(NamedTuple):
    """The result of a search in the cluster."""

    records: list[Record]
    is_complete: bool
    """Whether every member has answered."""


def digest(text: str) -> int:
    """Returns the number that stands for an ID or a holder's name."""
    return int.from_bytes(sha256(text.encode(errors="replace")).digest()[:8], signed=True)


class OwnerFile:
    """A connection that opens on first use, for one thread at a time. It raises `FILE_ERRORS`."""

    def __init__(self, path: Path) -> None:
        self.path: Final = path

    @cached_property
    def _database(self) -> sqlite3.Connection:
        if not self.path.exists():
            os.close(os.open(self.path, os.O_CREAT, 0o600))
        database = sqlite3.connect(self.path, check_same_thread=False)
        try:
            database.executescript(_SCHEMA)
        except sqlite3.Error:
            database.close()
            raise
        weakref.finalize(self, database.close)
        return database

    def close(self) -> None:
        if database := vars(self).pop("_database", None):
            database.close()

    def find(self, ids: Iterable[int]) -> list[Record]:
        """Returns the records of some objects. A server may give two holders the same ID."""
        return [Record(*row) for id_ in ids for row in self._database.execute(_FIND, {"id": id_})]

    def add(self, records: Sequence[Record], now_s: float) -> None:
        """Merges records into the file, and drops expired ones to make room for them."""
        with self._database as database:
            database.execute("BEGIN IMMEDIATE")
            (last,) = database.execute("SELECT position FROM totals").fetchone()
            # Positions follow the clock, so that a file that has lost its end reuses none.
            last = max(last, int(now_s * 1e6))
            numbered = enumerate(records, last + 1)
            database.executemany(_MERGE, ({"position": n, **r._asdict()} for n, r in numbered))
            database.execute("UPDATE totals SET position = ?", (last + len(records),))
            (size,) = database.execute("SELECT size FROM totals").fetchone()
            if size > RECORDS_KEPT:
                count = min(size - RECORDS_KEPT, 2 * len(records))
                database.execute(_DROP_EXPIRED, (int(now_s // DAY_S), count))

    def changes(self, after: int) -> tuple[list[Record], int]:
        """Returns a page of the records that have changed after a position, and where it ends."""
        rows = self._database.execute(_CHANGES, {"after": after}).fetchall()
        return [Record(*row[1:]) for row in rows], rows[-1][0] if rows else after

    def cursor(self, peer: str) -> int:
        """Returns the position in a peer's file up to which this file has its records."""
        query = "SELECT coalesce(max(position), 0) FROM cursors WHERE peer = ?"
        return self._database.execute(query, (peer,)).fetchone()[0]

    def set_cursor(self, peer: str, position: int) -> None:
        with self._database as database:
            database.execute("REPLACE INTO cursors VALUES (?, ?)", (peer, position))
