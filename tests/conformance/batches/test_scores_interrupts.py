"""A command that had finished before an interrupt is only judged, however late its exit is seen."""

import os
import signal
import sys
from contextlib import contextmanager

import pytest

import maxwell
from maxwell.runtimes.command.process_tree import is_alive, parent_pid
from support.conformance.costly_library import install_costly_library
from support.conformance.deployment import cli, deploy, spawn, terminate
from support.program import HANG_S, await_true

AGENT = """
import os, signal, sys, time
from pathlib import Path

is_forked = False
directory, task = Path(sys.argv[1]), sys.argv[2]
signal.signal(signal.SIGTERM, lambda *_: sys.exit((directory / "interrupted").touch() or 1))
with open(directory / f"runs-{task}", "a") as runs:
    print(os.getpid(), is_forked, file=runs)
while not (directory / f"go-{task}").exists():
    time.sleep(0.02)
print(42)
"""
FORK_CHECK = """
before_s = time.process_time()
import costly
is_forked = time.process_time() - before_s < 0.5  # `costly_library.IMPORT_S`
"""
JUDGE = "grep -qx 42"


def runs_of(directory, task):
    path = directory / f"runs-{task}"
    return [line.split() for line in path.read_text().splitlines()] if path.exists() else []


@contextmanager
def unreported_exit(directory):
    """Task `a` exits while its supervisor is stopped. The block must interrupt the batch."""
    await_true("both tasks run", lambda: runs_of(directory, "a") and runs_of(directory, "b"))
    pid = int(runs_of(directory, "a")[0][0])
    supervisor = parent_pid(pid)
    os.kill(supervisor, signal.SIGSTOP)
    try:
        (directory / "go-a").touch()
        await_true("task a has exited", lambda: not is_alive(pid))
        yield
        await_true("the engine has stopped task b", (directory / "interrupted").exists)
    finally:
        os.kill(supervisor, signal.SIGCONT)
    (directory / "go-b").touch()


@pytest.fixture
def command(tmp_path):
    (tmp_path / "agent.py").write_text(AGENT)
    return [sys.executable, str(tmp_path / "agent.py"), str(tmp_path), "{task}"]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=lambda number: number.name)
@pytest.mark.parametrize("preloads", [False, True])
def test_signal_to_a_run(number, preloads, command, tmp_path):
    (tmp_path / "tasks.txt").write_text("b\na\n")  # The first task is never forked.
    options = ["--out=out", "--tasks=tasks.txt", "--parallel=2", f"--judge={JUDGE}"]
    if preloads:
        (tmp_path / "venv").mkdir()
        command[0] = install_costly_library(tmp_path / "venv")
        (tmp_path / "agent.py").write_text(AGENT.replace("is_forked = False", FORK_CHECK))
        options.append("--preload")
    process = spawn("run", *options, "--", *command, cwd=tmp_path)
    try:
        with unreported_exit(tmp_path):
            process.send_signal(number)
        process.wait(HANG_S)
    finally:
        terminate(process)
    assert cli("resume", "--run=out", cwd=tmp_path).code == 0
    assert [was_preloaded for _, was_preloaded in runs_of(tmp_path, "a")] == [str(preloads)]
    assert len(runs_of(tmp_path, "b")) == 2


@pytest.mark.tier("ci", cases=["node"])
@pytest.mark.parametrize("kind", ["node", "cluster"])
def test_kill(kind, command, shared_deployment, tmp_path):
    (tmp_path / "carried").mkdir()
    with maxwell.connect_sync(shared_deployment(kind).home.state) as node:
        batch = node.submit(
            command,
            tasks=["a", "b"],
            parallel=2,
            judge=JUDGE,
            cwd=tmp_path / "carried",
            carry=kind == "cluster",
        )
        with unreported_exit(tmp_path):
            batch.kill()
        batch.wait()
        batch.resume()
        assert batch.wait().batch.succeeded == 2
    assert [len(runs_of(tmp_path, task)) for task in "ab"] == [1, 2]


def test_shutdown_of_a_node(command, tmp_path, tmp_path_factory):
    with deploy("node", tmp_path_factory.mktemp("node")) as deployment:
        daemon = deployment.home
        with maxwell.connect_sync(daemon.state) as node:
            name = node.submit(
                command, tasks=["a", "b"], parallel=2, judge=JUDGE, cwd=tmp_path
            ).name
        with unreported_exit(tmp_path):
            daemon.process.send_signal(signal.SIGTERM)
        daemon.process.wait(HANG_S)
        daemon.start()
        daemon.await_ready()
        with maxwell.connect_sync(daemon.state) as node:
            node.process(name).wait()
            assert next(iter(node.process(name).tasks())).result.score == "solved"
    assert len(runs_of(tmp_path, "a")) == 1
