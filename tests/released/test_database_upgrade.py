"""Databases and backups of schema version 1 are migrated atomically, and newer ones are refused."""

import signal
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from maxwell.errors import NodeError
from maxwell.node.storage.backups import REPLACED_DATABASE_FILE, back_up, restore
from maxwell.node.storage.database import MIGRATIONS, Store
from maxwell.records.api.daily_usage import read_daily_usage
from maxwell.records.api.database_version import DATABASE_VERSION
from support.program import HANG_S, assert_refused, maxwell
from support.released.installation import Installation

# Kills the process just before the migration's COMMIT, when every other statement has run.
CRASH_IN_MIGRATION = """
import signal, sys
from pathlib import Path
from maxwell.node.storage.database import MIGRATIONS, Store

def last(connection):
    MIGRATIONS[-1](connection)
    connection.set_trace_callback(lambda sql: sql == "COMMIT" and signal.raise_signal(9))

Store(Path(sys.argv[1]), migrations=[*MIGRATIONS[:-1], last])
"""


@pytest.fixture(params=["7fbb819", "aac8372"])
def directory(request, tmp_path, monkeypatch):
    monkeypatch.setenv("MAXWELL_DATA_DIR", str(tmp_path / "data"))
    return Installation(request.param, tmp_path, tmp_path / "cache").directory


def version_of(path):
    with closing(sqlite3.connect(path)) as database:
        return database.execute("PRAGMA user_version").fetchone()[0]


def contents_of(path):
    with closing(sqlite3.connect(path)) as database:
        return list(database.iterdump())


def make_newer(path):
    with closing(sqlite3.connect(path)) as database:
        database.execute(f"PRAGMA user_version = {DATABASE_VERSION + 1}")


def test_interrupted_migration_changes_nothing_and_is_repeated(directory):
    path = directory / "state/node.db"
    before = contents_of(path)
    crashed = subprocess.run(
        [sys.executable, "-c", CRASH_IN_MIGRATION, path], timeout=HANG_S, check=False
    )
    assert crashed.returncode == -signal.SIGKILL
    assert (version_of(path), contents_of(path)) == (1, before)
    Store(path).close()
    assert (version_of(path), contents_of(path)) == (DATABASE_VERSION, before)


def test_database_of_version_2_keeps_its_rows(directory):
    path = directory / "state/node.db"
    Store(path, migrations=MIGRATIONS[:2]).close()
    before = contents_of(path)
    assert version_of(path) == 2
    Store(path).close()
    assert (version_of(path), contents_of(path)) == (DATABASE_VERSION, before)


def test_restore_migrates_neither_the_backup_nor_the_replaced_database(directory):
    state, backup = directory / "state", directory / "backup.db"
    before = backup.read_bytes()
    restore(state, backup)
    assert version_of(state / "node.db") == DATABASE_VERSION
    assert version_of(state / REPLACED_DATABASE_FILE) == 1
    assert backup.read_bytes() == before


def test_backup_of_an_older_database_allows_a_downgrade_unless_it_is_encrypted(directory):
    back_up(directory / "state", directory / "encrypted.db")
    assert version_of(directory / "encrypted.db") == 7
    with closing(sqlite3.connect(directory / "state/node.db")) as database:
        database.executescript("DELETE FROM processes; DROP TABLE IF EXISTS batches")
    back_up(directory / "state", directory / "new.db")
    assert version_of(directory / "new.db") == version_of(directory / "state/node.db") == 1


def test_older_backup_replaces_a_newer_database(directory):
    state = directory / "state"
    make_newer(state / "node.db")
    before = (state / "node.db").read_bytes()
    restore(state, directory / "backup.db")
    assert version_of(state / "node.db") == DATABASE_VERSION
    assert (state / REPLACED_DATABASE_FILE).read_bytes() == before


@pytest.mark.parametrize("directory", ["aac8372"], indirect=True)
def test_newer_database_and_backup_are_refused_unchanged(directory):
    state, backup = directory / "state", directory / "backup.db"
    database = state / "node.db"

    def files():
        paths = [backup, *state.rglob("*")]
        transient = ("node.lock", "node.db-shm", "node.db-wal")
        return {p: p.read_bytes() for p in paths if p.is_file() and p.name not in transient}

    def assert_raises_newer(path, action, *arguments):
        with pytest.raises(NodeError, match="written by a newer Maxwell") as caught:
            action(*arguments)
        assert caught.value.code == "MX2009"
        assert str(path) in str(caught.value)

    make_newer(backup)
    before = files()
    assert_raises_newer(backup, restore, state, backup)
    assert files() == before

    make_newer(database)
    before = files()
    assert_raises_newer(database, restore, state, None)
    assert_raises_newer(database, back_up, state, state / "new.db")
    assert_raises_newer(database, read_daily_usage, database)
    started = maxwell("up", "--state", str(state), "--no-web-ui", "--cells", "1", cwd=directory)
    assert_refused(started, 1, "MX2009")
    assert f"schema version is {DATABASE_VERSION + 1}" in " ".join(started.err.split())
    assert files() == before
