"""Tests the state database's transactions, migrations and error handling."""

import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

from maxwell.errors import NodeError
from maxwell.node.storage.database import MIGRATIONS, Store


class Row(msgspec.Struct):
    credits: int
    place: Path | None = None


def test_only_committed_changes_persist(tmp_path):
    store = Store(tmp_path / "node.db")
    table = store.table("rows", Row)
    table["a"], table["b"] = Row(1), Row(2**62, Path(os.fsdecode(b"/tmp/\xff")))
    store.commit()
    table["c"] = Row(3)
    del table["a"]
    store.close()
    again = Store(tmp_path / "node.db")
    assert again.table("rows", Row).load() == {
        "a": Row(1),
        "b": Row(2**62, Path(os.fsdecode(b"/tmp/\xff"))),
    }


def test_rows_are_serialized_at_commit_time(tmp_path):
    store = Store(tmp_path / "node.db")
    table = store.table("rows", Row)
    row = table[7] = Row(1)
    row.credits = 5
    snapshots = []
    store.after_commit(lambda: snapshots.append(store.rows("rows")))
    store.commit()
    store.commit()
    assert snapshots == [[(7, b'{"credits":5,"place":null}')]], "once, when it is on disk"
    assert store.stats.commits == store.stats.rows == 1


def test_small_change_to_a_large_row_writes_one_page(tmp_path):
    store, log = Store(tmp_path / "node.db"), tmp_path / "node.db-wal"
    table = store.table("rows", tuple[str, int], has_secrets=True, block_bytes=512)
    table[1] = "x" * 10_000, 9
    store.commit()
    before = log.stat().st_size
    table[1] = "x" * 10_000, 10
    store.commit()
    assert log.stat().st_size - before < 2 * 4_096
    assert table.load() == {1: ("x" * 10_000, 10)}


def test_commit_survives_sigkill(tmp_path):
    code = (
        "import os, sys; from pathlib import Path; from maxwell.node.storage.database import "
        "Store\n"
        "store = Store(Path(sys.argv[1])); table = store.table('rows', int)\n"
        "table[1] = 10; store.commit(); table[2] = 20\n"
        "os.kill(os.getpid(), 9)"
    )
    subprocess.run([sys.executable, "-c", code, str(tmp_path / "node.db")], check=False)
    assert Store(tmp_path / "node.db").table("rows", int).load() == {1: 10}


def test_older_schema_is_migrated_and_newer_is_rejected(tmp_path):
    first = Store(tmp_path / "node.db")
    first.table("rows", int)["a"] = 1
    first.commit()
    first.close()

    def double(connection):
        connection.execute("UPDATE rows SET value = CAST(value * 2 AS BLOB)")

    newer = Store(tmp_path / "node.db", migrations=[*MIGRATIONS, double])
    assert newer.table("rows", int).load() == {"a": 2}
    newer.close()
    again = Store(tmp_path / "node.db", migrations=[*MIGRATIONS, double])
    assert again.table("rows", int).load() == {"a": 2}, "each migration runs once"
    again.close()
    with pytest.raises(NodeError, match="newer Maxwell") as caught:
        Store(tmp_path / "node.db")
    assert caught.value.code == "MX2009"


@pytest.mark.parametrize("content", [b"no database at all, but a text\n" * 99, None])
def test_unrelated_file_is_rejected_and_unchanged(tmp_path, content):
    path = tmp_path / "node.db"
    if content is None:
        with closing(sqlite3.connect(path)) as other, other:
            other.execute("CREATE TABLE mine (a)")
        other.close()
    else:
        path.write_bytes(content)
    before = path.read_bytes()
    with pytest.raises(NodeError) as caught:
        Store(path)
    assert caught.value.code == "MX2008"
    assert path.read_bytes() == before


def test_commit_can_be_retried_after_full_disk(tmp_path):
    store = Store(tmp_path / "node.db")
    table = store.table("rows", str)
    table[0] = "small"
    store.commit()
    store._connection.execute("PRAGMA max_page_count = 20")
    table[1], table[2] = "x" * 500_000, "after it"
    with pytest.raises(NodeError, match="full") as caught:
        store.commit()
    assert caught.value.code == "MX2007"
    assert table.load() == {0: "small"}
    store._connection.execute("PRAGMA max_page_count = 100000")
    store.commit()
    assert table.load() == {0: "small", 1: "x" * 500_000, 2: "after it"}


def test_locked_database_is_not_reported_as_a_full_disk(tmp_path):
    store = Store(tmp_path / "node.db")
    table = store.table("rows", str)
    table[0] = "staged"
    other = sqlite3.connect(tmp_path / "node.db")
    other.execute("BEGIN IMMEDIATE")
    with pytest.raises(NodeError, match="locked") as caught:
        store.commit()
    assert caught.value.code == "MX2007"
    assert caught.value.hint.startswith("close the program")
    other.close()
    store.commit()
    assert table.load() == {0: "staged"}


def test_copy_contains_only_committed_rows(tmp_path):
    store = Store(tmp_path / "node.db")
    table = store.table("rows", int)
    table[1] = 1
    store.commit()
    table[2] = 2
    store.copy(tmp_path / "copy.db")
    assert Store(tmp_path / "copy.db").table("rows", int).load() == {1: 1}
