"""A run continues after a power failure, which loses the output that was not flushed."""

import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from maxwell.audit.run import audit_folder
from maxwell.batch.runs.export import withdraw_export
from maxwell.batch.runs.saved_run import SavedRun
from maxwell.engine.job_status import ExitedProcess
from maxwell.market.receipts.key import run_signer
from maxwell.market.receipts.node_writer import LogPosition
from maxwell.node.storage.database import Store
from maxwell.node.storage.result_signer import ResultSigner
from support.program import maxwell

pytestmark = pytest.mark.slow

AGENT = """
echo answer $1
case $1 in large) head -c 200000 /dev/zero;; wrong) exit 1;; esac
"""
TASKS = ["gone", "empty", "cut", "zeros", "whole", "large", "wrong", "later"]


def pilot(directory, *options):
    """Runs all tasks but the last, and returns their logs."""
    (directory / "agent.sh").write_text(AGENT)
    (directory / "tasks.txt").write_text("\n".join(TASKS))
    options = ("--out=run", "--tasks=tasks.txt", f"--tasks-max={len(TASKS) - 1}", *options)
    maxwell("run", *options, "--", "sh", "agent.sh", "{task}", cwd=directory)
    withdraw_export(directory / "run")
    with SavedRun(directory / "run") as run:
        pids = {task.values["task"]: task.result.pids for task in run.tasks()}
    return {name: directory / f"run/node/logs/{pids[name][-1]}.log" for name in TASKS[:-1]}


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    directory = tmp_path_factory.mktemp("pilot").resolve()
    return directory, pilot(directory)


@pytest.fixture
def copy(original, tmp_path):
    """Returns a copy of the run, and its logs."""
    directory, logs = original
    run = Path(shutil.copytree(directory / "run", tmp_path.resolve() / "run"))
    return run, {name: run / "node/logs" / log.name for name, log in logs.items()}


def test_lost_answers_run_again(copy):
    run, logs = copy
    logs["gone"].unlink()
    os.truncate(logs["empty"], 0)
    os.truncate(logs["cut"], 8)
    logs["zeros"].write_bytes(logs["zeros"].read_bytes()[:-4] + bytes(4))
    assert audit_folder(run).violation
    done = maxwell("resume", "--run=run", cwd=run.parent)
    assert done.code == 1, done.err
    assert audit_folder(run).violation is None
    with SavedRun(run) as saved:
        tasks = list(saved.process(saved.name).tasks(outputs=True))
    assert [task.outputs.job.split()[:2] for task in tasks] == [["answer", name] for name in TASKS]
    assert [len(task.result.history) for task in tasks] == [2, 2, 2, 2, 1, 1, 1, 1]
    assert not any(task.result.extra_tries for task in tasks)


@pytest.mark.parametrize(("name", "end"), [("large", b""), ("wrong", b""), ("whole", b"42")])
def test_other_changes_are_refused(copy, name, end):
    run, logs = copy
    os.truncate(logs["cut"], 8)
    logs[name].write_bytes(logs[name].read_bytes()[:-2] + end)
    done = maxwell("resume", "--run=run", cwd=run.parent)
    assert done.code == 2
    assert f"{logs[name].name} has changed" in done.err
    assert all(log.exists() for log in logs.values())


def flushed_by_signing(run, monkeypatch):
    """Signs all exits again, and returns the paths that this flushes."""
    flushed = set()
    monkeypatch.setattr(os, "fsync", lambda fd: flushed.add(Path(f"/proc/self/fd/{fd}").readlink()))
    with closing(Store(run / "node/node.db")) as store:
        ResultSigner(store, run_signer()[0], LogPosition())
        exits = store.table("ended", ExitedProcess)
        exits.apply(exits.load())
        store.commit()
    return flushed


def test_logs_of_jobs_that_would_not_run_again_are_flushed(copy, monkeypatch):
    run, logs = copy
    calls = run / "node/logs/calls" / logs["whole"].name
    calls.write_bytes(b"a call")
    paths = {calls, logs["whole"], logs["large"], logs["wrong"]}
    assert flushed_by_signing(run, monkeypatch) == paths | {path.parent for path in paths}


def test_logs_of_judged_attempts_are_flushed(tmp_path, monkeypatch):
    logs = pilot(tmp_path.resolve(), "--judge=true")
    assert flushed_by_signing(tmp_path / "run", monkeypatch) >= set(logs.values())
