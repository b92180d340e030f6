"""No descendant of a command survives when Maxwell or its helpers are killed.

The workload records its PIDs, including new sessions, an orphan and a child ignoring SIGTERM.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from maxwell.runtimes.command import handle
from support.program import CODE, await_true, children_of, is_running, started
from support.runtimes.command.meters import AVAILABLE_METERS
from support.runtimes.command.users import NOBODY

PROCESS_TREE = """
import os, signal, sys, time

def stay():
    with open(sys.argv[1], "a") as file:
        file.write(f"{os.getpid()}\\n")
    while True:
        time.sleep(1000)

if os.fork() == 0:
    stay()
if os.fork() == 0:
    os.setsid()
    stay()
if os.fork() == 0:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    os.setpgid(0, 0)
    stay()
if os.fork() == 0:
    os.setsid()
    if os.fork():
        os._exit(0)
    stay()
os.wait()
stay()
"""
SIZE = 5


def recorded_pids(directory: Path) -> list[int]:
    """Returns the PIDs that the workload has recorded so far."""
    path = directory / "pids"
    return list(map(int, path.read_text().split())) if path.exists() else []


def wait_for_tree(child: subprocess.Popen[bytes], directory: Path) -> tuple[list[int], int, int]:
    """Waits for the workload; returns its PIDs and those of the watchdog and supervisor."""
    await_true(
        "the tree has started", lambda: len(recorded_pids(directory)) == SIZE, while_runs=child
    )
    (watchdog,) = children_of(child.pid, b"maxwell-supervisor")
    (supervisor,) = children_of(watchdog)
    return recorded_pids(directory), watchdog, supervisor


@pytest.mark.parametrize("meter", AVAILABLE_METERS)
@pytest.mark.parametrize(
    "victims",
    [
        "maxwell",
        pytest.param("watchdog", marks=pytest.mark.slow),
        "supervisor",
        pytest.param("maxwell supervisor", marks=pytest.mark.slow),
        pytest.param("maxwell watchdog", marks=pytest.mark.slow),
        pytest.param("supervisor watchdog", marks=pytest.mark.slow),
    ],
)
def test_tree_dies_with_any_supervising_process(victims: str, meter: str, tmp_path: Path) -> None:
    if victims == "supervisor watchdog" and meter == "process-group":
        pytest.skip("without a cgroup, orphans cannot be found once both helpers are dead")
    argv = [sys.executable, "-S", "-c", PROCESS_TREE, str(tmp_path / "pids")]
    environment = {"MAXWELL_METER": meter}
    with started("run", "--budget", "1kJ", "--", *argv, cwd=tmp_path, env=environment) as child:
        tree, watchdog, supervisor = wait_for_tree(child, tmp_path)
        pids = {"maxwell": child.pid, "watchdog": watchdog, "supervisor": supervisor}
        first, *others = victims.split()
        os.kill(pids[first], signal.SIGKILL)
        for name in others:
            with suppress(ProcessLookupError):  # The first death may already have ended it.
                os.kill(pids[name], signal.SIGKILL)
        await_true("the tree has exited", lambda: not any(map(is_running, tree)))
        await_true(
            "its supervisors are gone", lambda: not any(map(is_running, (watchdog, supervisor)))
        )
        code = child.wait()
    if "maxwell" in victims:
        assert code == -signal.SIGKILL
    else:
        assert code == 125
        text = (tmp_path / "stderr").read_text()
        assert "its supervisor process was killed" in text
        assert "conservation ok" in text


@pytest.mark.slow
@pytest.mark.parametrize("meter", AVAILABLE_METERS)
def test_orphans_are_killed_on_exit(meter: str, tmp_path: Path) -> None:
    script = PROCESS_TREE.replace("os.wait()\nstay()", "while True:\n    pass")
    script = script.replace("while True:\n    pass", WAIT_FOR_ALL)
    argv = [sys.executable, "-S", "-c", script, str(tmp_path / "pids")]
    environment = {"MAXWELL_METER": meter}
    with started("run", "--budget", "1kJ", "--", *argv, cwd=tmp_path, env=environment) as child:
        assert child.wait() == 7
    tree = recorded_pids(tmp_path)
    assert len(tree) == SIZE - 1
    assert not any(map(is_running, tree))
    assert (
        "killed 4 remaining child processes when the command exited"
        in (tmp_path / "stderr").read_text()
    )


WAIT_FOR_ALL = """
while not os.path.exists(sys.argv[1]) or open(sys.argv[1]).read().count("\\n") < 4:
    time.sleep(0.01)
os._exit(7)
"""


@pytest.mark.slow
@pytest.mark.parametrize("meter", AVAILABLE_METERS)
def test_nested_run_dies_with_parent(meter: str, tmp_path: Path) -> None:
    tree = [sys.executable, "-S", "-c", PROCESS_TREE, str(tmp_path / "pids")]
    inner = [sys.executable, "-c", CODE, "run", "--budget", "1kJ", "--", *tree]
    environment = {"MAXWELL_METER": meter}
    with started("run", "--budget", "2kJ", "--", *inner, cwd=tmp_path, env=environment) as child:
        await_true(
            "the tree has started", lambda: len(recorded_pids(tmp_path)) == SIZE, while_runs=child
        )
        child.kill()
        await_true("the tree has exited", lambda: not any(map(is_running, recorded_pids(tmp_path))))


def test_other_users_process_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """The supervisor lacks `CAP_KILL`, so it cannot signal a command that changes its user."""
    if os.geteuid() != 0 or not shutil.which("setpriv"):
        pytest.skip("only root can start a process of another user")
    popen, without_kill = subprocess.Popen, ["setpriv", "--bounding-set", "-kill"]
    monkeypatch.setattr(
        subprocess, "Popen", lambda argv, **rest: popen(without_kill + argv, **rest)
    )
    supervisor = handle.SupervisorHandle(streams=(subprocess.PIPE, subprocess.PIPE, None))
    command = ["setpriv", "--reuid", str(NOBODY), "sh", "-c", "echo; read line"]
    supervisor.prepare(command, meter="process-group")
    supervisor.allow(handle.NO_CEILING_NS, 0)
    reports = []
    with supervisor.process:
        supervisor.process.stdout.readline()
        supervisor.close(on_report=reports.append)
    assert ("survivors", 1) in reports
