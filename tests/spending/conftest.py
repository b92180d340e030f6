"""A real database for the tests of spending."""

import sqlite3
from contextlib import closing

import pytest

from maxwell.node.storage.database import Store
from support.spending.parts import ManualClock


class UnsyncedConnection(sqlite3.Connection):
    """Spares the tests the wait for the disk."""

    def execute(self, sql, *parameters):
        is_sync = sql.startswith("PRAGMA synchronous")
        return super().execute("PRAGMA synchronous = OFF" if is_sync else sql, *parameters)


@pytest.fixture
def store(tmp_path):
    store = Store(tmp_path / "node.db", clock=ManualClock(), connection_type=UnsyncedConnection)
    with closing(store):
        yield store
