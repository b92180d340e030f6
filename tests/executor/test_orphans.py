"""No descendant of a command survives when Maxwell or its helpers are killed.

The workload records its PIDs, including new sessions, an orphan and a child ignoring SIGTERM.
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from executor.meters import METERS_HERE
from executor.users import as_nobody
from maxwell.executor.kill import kill_all
from maxwell.executor.process_tree import ProcessTree
from support.program import CODE, await_true, children_of, is_running, started

if TYPE_CHECKING:
    import subprocess

FAMILY = """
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


def members(folder: Path) -> list[int]:
    """Returns the PIDs that the workload has recorded so far."""
    path = folder / "pids"
    return list(map(int, path.read_text().split())) if path.exists() else []


def begin(child: subprocess.Popen[bytes], folder: Path) -> tuple[list[int], int, int]:
    """Waits for the workload; returns its PIDs and those of the watchdog and supervisor."""
    await_true("the family is there", lambda: len(members(folder)) == SIZE, while_runs=child)
    (guard,) = (pid for pid in children_of(child.pid) if pid not in members(folder))
    (keeper,) = children_of(guard)
    return members(folder), guard, keeper


@pytest.mark.parametrize("meter", METERS_HERE)
@pytest.mark.parametrize(
    "victims",
    ["maxwell", "guard", "keeper", "maxwell keeper", "maxwell guard", "keeper guard"],
)
def test_tree_dies_with_any_supervising_process(victims: str, meter: str, tmp_path: Path) -> None:
    if victims == "keeper guard" and meter == "process-group":
        pytest.skip("orphans of both are nobody's without a control group, as the docs say")
    words = [sys.executable, "-S", "-c", FAMILY, str(tmp_path / "pids")]
    environment = {"MAXWELL_METER": meter}
    with started("run", "--budget", "1kJ", "--", *words, cwd=tmp_path, env=environment) as child:
        family, guard, keeper = begin(child, tmp_path)
        pids = {"maxwell": child.pid, "guard": guard, "keeper": keeper}
        for name in victims.split():
            os.kill(pids[name], signal.SIGKILL)
        await_true("the family is dead", lambda: not any(map(is_running, family)))
        await_true("its keepers are gone", lambda: not any(map(is_running, (guard, keeper))))
        code = child.wait()
    if "maxwell" in victims:
        assert code == -signal.SIGKILL
    else:
        assert code == 125
        text = (tmp_path / "stderr").read_text()
        assert "its keeper was ended from outside" in text
        assert "conservation ok" in text


@pytest.mark.parametrize("meter", METERS_HERE)
def test_orphans_are_killed_on_exit(meter: str, tmp_path: Path) -> None:
    leaves = FAMILY.replace("os.wait()\nstay()", "while True:\n    pass")
    leaves = leaves.replace("while True:\n    pass", WAIT_FOR_ALL)
    words = [sys.executable, "-S", "-c", leaves, str(tmp_path / "pids")]
    environment = {"MAXWELL_METER": meter}
    with started("run", "--budget", "1kJ", "--", *words, cwd=tmp_path, env=environment) as child:
        assert child.wait() == 7
    family = members(tmp_path)
    assert len(family) == SIZE - 1
    assert not any(map(is_running, family))
    assert "4 processes that it had left running ended with it" in (tmp_path / "stderr").read_text()


WAIT_FOR_ALL = """
while not os.path.exists(sys.argv[1]) or open(sys.argv[1]).read().count("\\n") < 4:
    time.sleep(0.01)
os._exit(7)
"""


@pytest.mark.parametrize("meter", METERS_HERE)
def test_nested_run_dies_with_parent(meter: str, tmp_path: Path) -> None:
    family = [sys.executable, "-S", "-c", FAMILY, str(tmp_path / "pids")]
    inner = [sys.executable, "-c", CODE, "run", "--budget", "1kJ", "--", *family]
    environment = {"MAXWELL_METER": meter}
    with started("run", "--budget", "2kJ", "--", *inner, cwd=tmp_path, env=environment) as child:
        await_true("the family is there", lambda: len(members(tmp_path)) == SIZE, while_runs=child)
        child.kill()
        await_true("it is dead", lambda: not any(map(is_running, members(tmp_path))))


def test_other_users_process_is_reported() -> None:
    if os.geteuid() != 0:
        pytest.skip("only root can start a process of another user")

    def start() -> None:
        read, write = os.pipe()
        if os.fork() == 0:
            os.close(write)
            os.read(read, 1)  # Block until the parent exits.
            os._exit(0)
        os.close(read)

    assert as_nobody(lambda: kill_all(ProcessTree()), before=start) == 1
