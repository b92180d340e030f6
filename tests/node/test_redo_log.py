"""The redo log returns exactly the whole records since the last commit."""

from contextlib import closing
from random import Random

import pytest

from maxwell.market.batch_totals import TotalSpend
from maxwell.market.redo_records import RedoRecord
from maxwell.node.storage.database import Store
from maxwell.node.storage.redo_log import RedoLog

RECORDS = [RedoRecord({}, {}, {"batch": TotalSpend(spent)}, []) for spent in range(5)]


@pytest.fixture
def store(tmp_path):
    with closing(Store(tmp_path / "node.db")) as store:
        yield store


def test_only_a_successful_commit_makes_records_obsolete(store):
    with closing(RedoLog(store)) as log:
        assert all(map(log.append, RECORDS))
        log.restart()
        assert RedoLog(store).read() == RECORDS
        store.commit()
        assert RedoLog(store).read() == []
        assert log.append(RECORDS[3])
        assert RedoLog(store).read() == [RECORDS[3]]


def test_reading_ends_at_a_torn_record(store, tmp_path):
    with closing(RedoLog(store)) as log:
        assert all(map(log.append, RECORDS))
    path, random = tmp_path / "node.redo", Random(1)
    whole = path.read_bytes()[: log.used_bytes] + b"\0"
    for at in random.sample(range(log.used_bytes), 50):
        damaged = bytearray(whole)
        damaged[at] ^= random.randrange(1, 256)
        path.write_bytes(random.choice([damaged, whole[:at]]))
        assert log.read() == RECORDS[: at * len(RECORDS) // log.used_bytes]


@pytest.mark.parametrize("is_committed", [False, True])
def test_closing_deletes_only_an_obsolete_file(store, tmp_path, is_committed):
    with closing(RedoLog(store)) as log:
        assert log.append(RECORDS[0])
        log.restart()
        if is_committed:
            store.commit()
    assert (tmp_path / "node.redo").exists() != is_committed


def test_unwritable_file_asks_for_a_commit(store, tmp_path):
    (tmp_path / "node.redo").mkdir()
    assert not RedoLog(store).append(RECORDS[0])
