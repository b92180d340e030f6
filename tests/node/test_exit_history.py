"""Exited jobs can be found by name for as long as their logs are kept."""

import os
import signal
import sqlite3
import zlib
from contextlib import closing
from itertools import islice
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from maxwell import connect_sync
from maxwell.engine.job_status import ExitedProcess
from maxwell.errors import NodeError
from maxwell.node.name_generator import NameGenerator
from maxwell.node.services.batches.attempt_logs import find_kept_attempt
from maxwell.node.storage import exit_history
from maxwell.node.storage.backups import RollbackFence
from maxwell.node.storage.database import Store
from maxwell.node.storage.exit_history import ExitHistory
from maxwell.node.storage.state import PersistentState
from maxwell.records.api.models import NewGrant
from maxwell.records.exit_archive import ARCHIVE_FILE
from maxwell.records.exit_compression import compress_record, expand_record
from maxwell.records.judging import AttemptWork
from maxwell.records.log_files import STDOUT, LogWriter, frame, log_path
from maxwell.records.log_packs import GROUP_SIZE
from maxwell.records.segments import RetentionPolicy
from maxwell.records.task_results import TaskAttempt
from support.node.daemon_process import DaemonProcess
from support.program import await_true

HELLO = "samples:hello.wasm"


@pytest.mark.slow
@pytest.mark.parametrize(
    "count",
    [1_050, 20_000],
)
def test_job_is_readable_after_many_others_and_a_crash(tmp_path, count):
    state = tmp_path / "node"
    with DaemonProcess(state) as node:
        node.client.submit(["sh", "-c", "echo answer; exit 3"], name="nightly").wait()
        alice, bob = (node.client.make_grant(NewGrant(energy="50 J")).token for _ in range(2))
        with connect_sync(state, grant=alice) as holder:
            output = holder.submit(HELLO, name="hers").communicate()[0]
        batch = node.client.submit(HELLO, count=count, parallel=16, funds="1 J")
        assert batch.wait().batch.succeeded == count
        os.kill(node.pid, signal.SIGKILL)
    with DaemonProcess(state) as node:
        assert "nightly" not in {process.name for process in node.client.processes(ended=True)}
        job = node.client.process("nightly")
        assert (job.communicate()[0], job.wait().exit_code) == (b"answer\n", 3)
        assert "(exit 3)" in job.why()
        assert node.client.process("hers").communicate()[0] == output
        with connect_sync(state, grant=alice) as holder:
            assert holder.process("hers").communicate()[0] == output
        with connect_sync(state, grant=bob) as holder:
            for name in ("nightly", "hers", node.client.process("hers").info().qualified_name):
                with pytest.raises(NodeError, match="not found"):
                    list(holder.process(name).logs())


@pytest.mark.slow
def test_packed_answers_are_listed_and_judged_again_after_a_crash(tmp_path):
    state, answers = tmp_path / "node", [f"answer {n}" for n in range(GROUP_SIZE + 20)]
    with DaemonProcess(state) as node:
        terms = {"name": "b", "tasks": answers, "judge": "grep -q 7", "cwd": tmp_path}
        node.client.submit(["echo", "{task}"], **terms).wait()
        await_true("the logs are packed", lambda: len(list(state.glob("logs/*.log"))) <= 20)
        os.kill(node.pid, signal.SIGKILL)
    with DaemonProcess(state) as node:
        batch = node.client.process("b")
        assert [task.outputs.job.strip() for task in batch.tasks(outputs=True)] == answers
        assert list(node.client.process("b-1").logs(follow=False)) == answers[:1]
        batch.resume(judge="grep -q 1")
        assert batch.wait().batch.succeeded == sum("1" in answer for answer in answers)
        assert all(len(task.result.history) == 1 for task in batch.tasks())
    lines = (state / "records/000001/events.jsonl").read_bytes().splitlines()
    events = [msgspec.json.decode(line) for line in lines if b'"b-1"' in line]
    assert [event["event"] for event in events] == ["died", "died"]  # The command and its judge.
    assert "tax_credits" not in events[0]


@pytest.fixture(scope="module")
def sample(tmp_path_factory):
    """The record of a real process."""
    with DaemonProcess(tmp_path_factory.mktemp("sample") / "node") as node:
        node.client.submit(HELLO).wait()
    with closing(Store(node.state / "node.db")) as store:
        return store.table("ended", ExitedProcess).load()[1]


class Node:
    def __init__(self, state, sample):
        self.state, self.sample, self.logs = state, sample, LogWriter(state / "logs")
        self.start()

    def start(self, **retention):
        store = Store(self.state / "node.db")
        self.persistent = PersistentState(store, RollbackFence(self.state, store))
        self.history = ExitHistory(self.persistent, [self.logs], RetentionPolicy(**retention))

    def stop(self):
        self.history.close()
        self.persistent.store.close()

    def run(self, pids, name="", seconds=2):
        self.persistent.clock.state.boot_offset_ns += seconds * 10**9
        for pid in pids:
            self.logs.write(pid, STDOUT, bytes(50_000))
            self.logs.forget(pid)
            process = replace(self.sample.process, pid=pid, name=name or f"job-{pid}")
            self.history.add(replace(self.sample, process=process))
        self.persistent.store.commit()
        self.history.trim()
        self.persistent.store.commit()

    @property
    def logged(self):
        return sorted(pid for pid, _ in self.logs.files())


@pytest.fixture
def node(tmp_path, sample, monkeypatch):
    monkeypatch.setattr(exit_history, "EXITED_HISTORY_MAX", 2)
    node = Node(tmp_path, sample)
    yield node
    node.stop()


def test_old_exits_leave_memory_but_keep_their_usage_and_names(node, sample):
    node.run([1, 2], "reused")
    node.run(range(3, 50))
    assert list(node.history.recent) == list(node.persistent.ended.load()) == [48, 49]
    assert node.history.find("reused").process.pid == 2
    node.history.release_name("reused")
    assert "reused" not in node.history
    node.run([50])
    node.stop()
    node.start()
    assert "reused" not in node.history
    assert node.history.get(1).record == sample.record


def test_records_and_logs_expire_together_by_size_and_age(node):
    node.run(range(1, 11))
    node.stop()
    node.start(total_bytes=230_000)
    assert node.logged == [pid for pid in range(11) if node.history.get(pid)] == [7, 8, 9, 10]
    node.logs.write(11, STDOUT, b"still running")
    node.run([12], seconds=89 * 86_400)
    assert node.logged == [8, 9, 10, 11, 12]
    node.run([13], seconds=2 * 86_400)
    assert node.logged == [11, 12, 13]
    assert "job-10" not in node.history


def test_copies_for_a_new_judge_do_not_displace_the_logs_that_it_has_yet_to_read(node):
    node.stop()
    node.start(total_bytes=230_000)
    node.run(range(1, 5))
    node.history.is_judging_again = lambda: True
    node.run(range(5, 8))
    assert node.logged == list(range(1, 8))
    node.history.is_judging_again = lambda: False
    node.run([8])
    assert node.logged == [5, 6, 7, 8]


def test_attempt_on_another_node_does_not_get_the_log_of_a_local_process(node):
    node.logs.write(7, STDOUT, b"still running")
    attempt = TaskAttempt(number=1, verdict="unsolved", pid=7, node="other", work=AttemptWork())
    journal = SimpleNamespace(logs=node.logs, calls=LogWriter(node.state / "calls"))
    assert find_kept_attempt(node.history, journal, "b-1", attempt) is None


def test_exits_wait_for_an_unwritable_archive(node):
    with closing(sqlite3.connect(node.state / ARCHIVE_FILE)) as other:
        other.execute("BEGIN IMMEDIATE")
        node.run(range(1, 10))
        assert "job-1" in node.history
    node.stop()
    node.start()
    node.run([10])
    assert len(node.history.recent) == 2
    assert "job-1" in node.history


def test_correction_outlasts_a_full_backlog(node, monkeypatch):
    monkeypatch.setattr(exit_history, "BACKLOG_MAX", 3)
    node.run([1])
    with closing(sqlite3.connect(node.state / ARCHIVE_FILE)) as other:
        other.execute("BEGIN IMMEDIATE")
        node.history.release_name("job-1")
        node.run(range(2, 10))
    assert list(node.persistent.ended.load()) == [1, 7, 8, 9]
    node.run([10])
    assert list(node.persistent.ended.load()) == [9, 10]
    assert node.history.get(1).is_superseded


def test_damaged_archive_is_replaced_and_its_logs_still_expire(node):
    node.run(range(1, 6))
    node.stop()
    (node.state / ARCHIVE_FILE).write_bytes(b"damaged" * 1_000)
    os.utime(log_path(node.state / "logs", 1), (0, 0))
    node.start()
    node.run([6, 7])
    assert node.logged == [2, 3, 4, 5, 6, 7]
    assert "job-4" in node.history


def test_logs_are_packed_in_groups_and_expire_from_their_pack(node):
    node.run(range(1, GROUP_SIZE))
    assert len(node.logged) == GROUP_SIZE - 1
    node.stop()
    node.start()
    node.logs.write(900, STDOUT, b"still running")
    node.run([GROUP_SIZE])
    assert node.logged == [900]
    assert list(node.logs.read(7)) == [frame(STDOUT, bytes(50_000))]
    node.run([901], seconds=91 * 86_400)
    assert sorted(os.listdir(node.state / "logs")) == ["900.log", "901.log"]


def test_packed_logs_expire_after_the_archive_is_lost(node):
    node.run(range(1, GROUP_SIZE + 1))
    node.stop()
    assert not node.logged
    (node.state / ARCHIVE_FILE).unlink()
    node.start(total_bytes=0)
    assert {pid for pid, _ in node.logs.packed()} <= set(node.history.recent)


def test_record_is_stored_in_a_fraction_of_its_size(sample):
    record = msgspec.json.encode(sample)
    stored = compress_record(record)
    assert len(stored) < len(record) / 5
    assert expand_record(stored) == expand_record(record) == record
    for damaged in (stored[:-1], stored[1:], b"", None, zlib.compress(bytes(1 << 20), wbits=13)):
        with pytest.raises(ValueError, match="damaged"):
            expand_record(damaged)


def test_generated_names_skip_a_long_history_in_few_lookups():
    lookups = []

    class Names:
        def __contains__(self, name):
            lookups.append(name)
            return int(name.removeprefix("job-")) <= 200_000

    assert list(islice(NameGenerator(Names()).candidates("job"), 2)) == ["job", "job-200001"]
    assert len(lookups) < 100
