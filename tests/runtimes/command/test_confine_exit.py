"""A sandboxed command is metered, limited and terminated like any other."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

import maxwell
from support.runtimes.command.meters import AVAILABLE_METERS
from support.runtimes.command.sandbox import Workspace, skip_without_sandbox
from support.runtimes.command.trees import BURN, TREES

pytestmark = pytest.mark.slow

RECORD_SIGTERMS = """
import signal, time
received = []
signal.signal(signal.SIGTERM, lambda *_: received.append("SIGTERM"))
while not received:
    pass
time.sleep(0.3)
print(*received, flush=True)
"""
ALLOCATE_MEMORY = "import time; held = bytearray(b'x' * 400_000_000); time.sleep(1000)"


@pytest.fixture(params=AVAILABLE_METERS)
def workspace(
    tmp_path: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Workspace:
    monkeypatch.setenv("MAXWELL_METER", request.param)
    (tmp_path / "home" / "work").mkdir(parents=True)
    return Workspace(tmp_path / "home", tmp_path / "home" / "work")


@pytest.fixture
def any_start(workspace: Workspace, is_forked: bool) -> Workspace:
    return workspace._replace(is_forked=is_forked)


def test_low_budget_sends_one_sigterm(any_start: Workspace) -> None:
    result = any_start.confined(
        "--budget", "3 J", "--", sys.executable, "-S", "-c", RECORD_SIGTERMS
    )
    assert result.stdout == "SIGTERM\n", result.stderr
    assert result.returncode == 120


def test_orphans_are_killed_and_reported(workspace: Workspace) -> None:
    result = workspace.confined("--", "sh", "-c", "sleep 1000 & exit 4")
    assert result.returncode == 4
    assert "warning: killed 1 remaining child process when the command exited" in result.stderr
    assert "warning" not in workspace.confined("--", "sh", "-c", "exit 4").stderr


@pytest.mark.tier("ci")
def test_memory_limit_is_enforced(any_start: Workspace) -> None:
    result = any_start.confined(
        "--memory-max", "200MiB", "--", sys.executable, "-S", "-c", ALLOCATE_MEMORY
    )
    assert result.returncode == 137, result.stderr
    assert "the limit is 200 MiB" in result.stderr


@pytest.mark.parametrize(("word", "code"), [("exit 7", 7), ("kill -SEGV $$", -11)])
def test_exit_status_is_preserved(word: str, code: int, workspace: Workspace) -> None:
    skip_without_sandbox()
    result = maxwell.run(["sh", "-c", word], confine=True, cwd=workspace.work)
    assert result.returncode == code
    assert result.bill.outcome == ("finished" if code >= 0 else "trapped")


@pytest.mark.parametrize("tree", ["grandchildren", "daemon"])
def test_whole_tree_is_billed(tree: str, workspace: Workspace) -> None:
    """The tree's own CPU time is a lower bound, since sandbox overhead is billed too."""
    skip_without_sandbox()
    program = [sys.executable, "-S", "-c", BURN + TREES[tree]]
    result = maxwell.run(
        program, budget="100 J", confine=True, cwd=workspace.work, capture_output=True, text=True
    )
    assert result.returncode == 0, result.stderr
    assert result.bill.cpu_ns / 1e9 >= float(result.stdout) * 0.98 > 0.05
    assert result.report.conservation_ok
