"""A batch's rows and results are stored and read without holding them all as objects."""

import gc
import tracemalloc
from contextlib import closing

import msgspec
import pytest

from maxwell.batch.core.batch import Batch
from maxwell.batch.core.packed_results import PackedResults
from maxwell.config.batches import BATCH_COUNT_MAX
from maxwell.config.task_rows import EncodedRows, rows_as_json
from maxwell.node.storage.database import Store
from maxwell.node.storage.task_store import BatchRecord, StoredResults, TaskStore
from maxwell.records.task_results import TaskAttempt, TaskResult
from support.batch import driver

SOLVED = TaskResult(outcome="succeeded", history=(TaskAttempt(number=1, verdict="solved"),))
FAILED = TaskResult(outcome="failed")


@pytest.fixture
def store(tmp_path):
    with closing(Store(tmp_path / "node.db")) as store:
        yield store


def test_encoded_rows_behave_like_a_list():
    plain = [["a\nb", ""], ["é", '"],'], ["\u2028", "\r"]]
    rows = EncodedRows.of_lines(bytes(EncodedRows(plain).lines))
    assert (rows, rows[-1], rows[::2], len(rows)) == (plain, plain[-1], plain[::2], 3)
    assert msgspec.json.encode(rows, enc_hook=rows_as_json) == msgspec.json.encode(plain)
    assert EncodedRows().json() == b"[]"
    with pytest.raises(IndexError):
        rows[3]


def test_the_last_task_of_the_largest_batch_sorts_last(store):
    tasks, indexes = TaskStore(store), [2, 100_001, BATCH_COUNT_MAX - 1, BATCH_COUNT_MAX]
    for index in indexes:
        tasks.add_rows("b", [[str(index)]], after=index - 1)
        tasks.set_result("b", index, SOLVED)
    for _ in ("staged", "committed"):
        assert tasks.rows("b") == [[str(index)] for index in indexes]
        assert tasks.row("b", BATCH_COUNT_MAX) == [str(BATCH_COUNT_MAX)]
        assert list(tasks.results("b").items()) == [(index, SOLVED) for index in indexes]
        store.commit()


def test_staged_results_take_their_place_among_the_committed(store):
    tasks = TaskStore(store)
    for index in range(1, 2_000, 2):
        tasks.set_result("b", index, SOLVED)
    store.commit()
    for index in (2_000, 3, 2):
        tasks.set_result("b", index, FAILED)
    expected = dict.fromkeys(range(1, 2_000, 2), SOLVED) | dict.fromkeys((2, 3, 2_000), FAILED)
    assert list(tasks.results("b").items()) == sorted(expected.items())


def test_forgotten_rows_are_not_committed(store):
    tasks = TaskStore(store)
    for name in ("a", "b"):
        tasks.add_rows(name, [["1"], ["2"]])
        tasks.save(name, BatchRecord(1.0, 2, None, ""))
    tasks.forget("a")
    tasks.add_rows("a", [["new"]])
    store.commit()
    assert (tasks.rows("a"), tasks.rows("b")) == ([["new"]], [["1"], ["2"]])


def test_memory_does_not_grow_with_the_rows_or_results(store):
    tasks, count = TaskStore(store), 10_000
    rows = EncodedRows([str(index)] for index in range(count))
    for index in range(1, count + 1):
        tasks.set_result("b", index, SOLVED)
    store.commit()
    tracemalloc.start()
    try:
        tasks.add_rows("b", rows)
        store.commit()
        assert sum(1 for _ in tasks.results("b").values()) == count
        assert tracemalloc.get_traced_memory()[1] < 20 * count
    finally:
        tracemalloc.stop()


def test_next_run_of_every_task_holds_no_results_as_objects(store):
    tasks, count = TaskStore(store), 5_000
    batch = driver.new_batch(count)
    tasks.save("b", BatchRecord(0.0, count, None, ""))
    batch = Batch(batch.template, batch.cursor, StoredResults(tasks, "b", 0.0))
    driver.run(batch, *[driver.WRONG] * count)
    store.commit()
    tracemalloc.start()
    try:
        driver.retried(batch)
        gc.collect()  # It empties the free lists of tuples.
        staged_bytes = tracemalloc.get_traced_memory()[0]
        store.commit()
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert staged_bytes < 100 * count
    assert peak_bytes < 100 * count + (1 << 20)
    assert [result.outcome for result in tasks.results("b").values()] == ["queued"] * count


def test_results_that_are_staged_together_keep_their_order_of_precedence(store):
    tasks = TaskStore(store)
    tasks.set_result("b", 1, FAILED)
    tasks.set_result("b", 2, FAILED)
    store.commit()
    tasks.set_result("b", 3, FAILED)
    packed = PackedResults()
    for index in (5, 3, 2, 4):
        packed.add(index, SOLVED)
    tasks.set_results("b", packed)
    tasks.set_result("b", 4, FAILED)
    for _ in ("staged", "committed"):
        expected = [FAILED, SOLVED, SOLVED, FAILED, SOLVED]
        assert list(tasks.results("b").items()) == list(enumerate(expected, 1))
        assert [tasks.result("b", index) for index in range(1, 6)] == expected
        store.commit()
