"""Carries the owners of stored objects in a backup, as one more table of its database."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING

from maxwell.errors import NodeError
from maxwell.gateway.shared.object_owners import PAGE_RECORDS, OwnerFile, Record
from maxwell.records.api.state_dir import OWNERS_FILE
from maxwell.util.clock import SYSTEM_CLOCK

if TYPE_CHECKING:
    from pathlib import Path


def back_up_owners(state: Path, backup: Path) -> None:
    """Copies a node's records into a backup, or raises `NodeError` (MX2008)."""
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
