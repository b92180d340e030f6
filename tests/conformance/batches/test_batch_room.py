"""In every mode, a batch waits for cores only while its own tasks do.

tests/runtimes/vm/nested/memory_checks.py covers memory, which only a guest may exhaust.
"""

import os
from pathlib import Path

import pytest

from maxwell.records.batch_holds import HOLD_REASONS
from support.conformance.scored_batch import batch, column  # noqa: F401 - `batch` is a fixture
from support.program import await_true

# ruff: noqa: F811


def write_tasks(count):
    Path("tasks.txt").write_text("".join(f"t{number}\n" for number in range(count)))


@pytest.mark.parametrize("way", ["standalone", "node", "confine", "vm"])
def test_tasks_that_compute_wait_for_cores(batch):
    count = 8 * len(os.sched_getaffinity(0)) + 8
    write_tasks(count)
    batch.start(["sh", "-c", "while :; do :; done", "{task}"], tasks="tasks.txt")
    await_true("`why` names the cores", lambda: HOLD_REASONS["cores"] in batch.why())
    batch.interrupt()
    batch.wait()
    assert column(batch, "attempts")[-1] == "0"
    assert HOLD_REASONS["cores"] not in batch.printed


@pytest.mark.parametrize(("way", "count"), [("standalone", 300), ("node", 30), ("carry", 30)])
def test_sleeping_tasks_all_run_at_once(batch, count, tmp_path):
    write_tasks(count)
    command = ["sh", "-c", ': > "$0"; exec sleep 600', f"{tmp_path}/{{task}}.started"]
    batch.start(command, tasks="tasks.txt")
    await_true("all have started", lambda: len(list(tmp_path.glob("*.started"))) == count)
    batch.interrupt()
    batch.wait()
    assert column(batch, "attempts") == ["1"] * count


@pytest.mark.parametrize("way", ["standalone", "node", "confine", "carry"])
def test_sigkill_that_is_not_for_memory_is_unsolved(batch):
    write_tasks(1)
    batch.start(["sh", "-c", "kill -9 $$", "{task}"], tasks="tasks.txt", judge="false")
    assert batch.wait() == 1
    assert (column(batch, "score"), column(batch, "attempts")) == (["unsolved"], ["1"])
