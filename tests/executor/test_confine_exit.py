"""A sandboxed command is metered, limited and terminated like any other."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

import maxwell
from executor.meters import METERS_HERE
from executor.sandbox import Workspace, skip_without_sandbox
from executor.trees import BURN, TREES

HEARS = """
import signal, time
heard = []
signal.signal(signal.SIGTERM, lambda *_: heard.append("SIGTERM"))
while not heard:
    pass
time.sleep(0.3)
print(*heard)
"""
HOLDS = "import time; held = bytearray(b'x' * 400_000_000); time.sleep(1000)"


@pytest.fixture(params=METERS_HERE)
def place(
    tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Workspace:
    monkeypatch.setenv("MAXWELL_METER", request.param)
    (tmp_path / "home" / "work").mkdir(parents=True)
    return Workspace(tmp_path / "home", tmp_path / "home" / "work")


def test_low_budget_sends_one_sigterm(place: Workspace) -> None:
    done = place.confined("--budget", "3 J", "--", sys.executable, "-S", "-c", HEARS)
    assert done.stdout == "SIGTERM\n", done.stderr
    assert done.returncode == 120


def test_orphans_are_killed_and_reported(place: Workspace) -> None:
    done = place.confined("--", "sh", "-c", "sleep 1000 & exit 4")
    assert done.returncode == 4
    assert "warning: 1 process that it had left running ended with it" in done.stderr
    assert "warning" not in place.confined("--", "sh", "-c", "exit 4").stderr


def test_memory_limit_is_enforced(place: Workspace) -> None:
    done = place.confined("--memory-max", "200MiB", "--", sys.executable, "-S", "-c", HOLDS)
    assert done.returncode == 137, done.stderr
    assert "its limit is 200 MiB" in done.stderr


@pytest.mark.parametrize(("word", "code"), [("exit 7", 7), ("kill -SEGV $$", -11)])
def test_exit_status_is_preserved(word: str, code: int, place: Workspace) -> None:
    skip_without_sandbox()
    done = maxwell.run(["sh", "-c", word], confine=True, cwd=place.work)
    assert done.returncode == code
    assert done.bill.outcome == ("finished" if code >= 0 else "trapped")


@pytest.mark.parametrize("tree", ["grandchildren", "daemon"])
def test_whole_tree_is_billed(tree: str, place: Workspace) -> None:
    """The tree's own CPU time is a lower bound, since sandbox overhead is billed too."""
    skip_without_sandbox()
    program = [sys.executable, "-S", "-c", BURN + TREES[tree]]
    done = maxwell.run(
        program, budget="100 J", confine=True, cwd=place.work, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    assert done.bill.cpu_ns / 1e9 >= float(done.stdout) * 0.98 > 0.05
    assert done.report.conservation_ok
