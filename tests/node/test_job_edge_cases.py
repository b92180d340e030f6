"""Job edge cases on a real daemon: start failures, signals, low bids and restarts."""

from __future__ import annotations

import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import maxwell
from maxwell.client.sync import SyncNode
from maxwell.errors import InsufficientEnergy
from maxwell.records.api.models import Submission
from support.guests import REPOSITORY
from support.program import await_true

pytestmark = pytest.mark.native


@pytest.fixture(scope="module")
def node() -> Iterator[SyncNode]:
    with maxwell.local_node(cells=1, power="30 W") as node:
        yield node


@pytest.mark.parametrize("start_after", ["0 s", "100 ms"])
@pytest.mark.parametrize("confine", [False, True])
def test_missing_program_exits_127(
    node: SyncNode, tmp_path: Path, *, confine: bool, start_after: str
) -> None:
    process = {"command": ["no-such-program"], "confine": confine, "start_after": start_after}
    (missing,) = node.send(Submission(process=process, folder=str(tmp_path)))
    ending = missing.wait()
    assert (ending.outcome, missing.returncode) == ("trapped", 127)
    assert ending.cause == "start_failed"
    assert ending.reason.startswith("could not start: ")
    assert node.processes() == []


def test_non_executable_file_exits_126(node: SyncNode) -> None:
    refused = node.submit(["/etc/passwd"])
    assert refused.wait().outcome == "trapped"
    assert refused.returncode == 126


@pytest.mark.parametrize(("signal", "code"), [("TERM", 143), ("KILL", 137), ("SEGV", 139)])
def test_signal_exit_code_follows_shell_convention(node: SyncNode, signal: str, code: int) -> None:
    ended = node.submit(["sh", "-c", f"kill -{signal} $$"])
    assert (ended.wait().cause, ended.info().reason) == ("signal", f"received SIG{signal}")
    assert ended.returncode == code


@pytest.mark.slow
def test_concurrent_start_failures_are_isolated(node: SyncNode) -> None:
    process = {"command": ["/no/such/program"], "count": 100, "funds": "1 J"}
    endings = [one.wait() for one in node.send(Submission(process=process))]
    assert {ending.outcome for ending in endings} == {"trapped"}


def test_crash_loop_reports_its_cause(node: SyncNode) -> None:
    failing = node.submit(["no-such-program"], restart="always", funds="1 J")
    await_true("the process restarts", lambda: failing.info().restarts > 1)
    assert "could not start: No such file or directory" in failing.why()
    failing.kill()


def test_funds_above_account_cap_are_rejected(node: SyncNode) -> None:
    with pytest.raises(
        InsufficientEnergy, match=r"'default' can accumulate at most .* requires 1 GJ"
    ):
        node.submit(["true"], funds="1 GJ")


def test_sleeping_process_reports_new_bid(node: SyncNode) -> None:
    sleeping = node.submit(["sleep", "1000"], funds="5 J")
    await_true("the process starts", lambda: sleeping.info().state == "blocked")
    assert sleeping.bid(7.5).bid_ppm == 7_500_000
    sleeping.kill()


def test_low_bid_pauses_mostly_idle_command(node: SyncNode, tmp_path: Path) -> None:
    """A mostly sleeping command must be paused too, or it would run between sleeps."""
    file = tmp_path / "ticks"
    file.touch()
    loop = 'while :; do echo >> "$0"; sleep 0.3; done'
    ticking = node.submit(["sh", "-c", loop, str(file)], funds="50 J")
    await_true("the process starts", lambda: file.stat().st_size > 2)
    ticking.bid(0.5)
    node.submit(["true"]).wait()  # Wait for the cell to receive the new bid.
    ticks = file.stat().st_size
    node.submit(["sleep", "1"]).wait()
    assert (file.stat().st_size, ticking.info().state) == (ticks, "broke")
    ticking.bid(2.0)
    await_true("the process resumes", lambda: file.stat().st_size > ticks)
    ticking.kill()


def test_start_delay_is_relative_to_submission(node: SyncNode) -> None:
    await_true("uptime exceeds the start delay", lambda: node.info().uptime_ms > 1_000)
    (late,) = node.send(Submission(process={"command": ["true"], "start_after": "1 s"}))
    assert "scheduled to start in" in late.why()
    assert late.wait().age_ms >= 1_000


def test_restarting_process_is_always_listed(node: SyncNode) -> None:
    node.open_account("poor", funds="0.1 J")
    again = node.submit("samples:spin.wasm", account="poor", restart="always", funds="0.1 J")
    restarts = 0
    while restarts < 5:
        (seen,) = [process for process in node.processes() if process.name == again.name]
        restarts = seen.restarts
    again.kill()


def test_resubmission_during_compilation_is_idempotent(node: SyncNode, tmp_path: Path) -> None:
    # A random custom section forces a compile cache miss.
    name = os.urandom(16)
    section = b"\0" + bytes([len(name) + 1, len(name)]) + name.hex()[: len(name)].encode()
    module = (REPOSITORY / "build/guests/streamer.wasm").read_bytes() + section
    (tmp_path / "new.wasm").write_bytes(module)
    process = {"module": "new.wasm", "args": ["cat"], "name": "once"}
    work = Submission(id=name.hex(), process=process, folder=str(tmp_path))
    with ThreadPoolExecutor(4) as executor:
        sent = [executor.submit(node.send, work) for _ in range(4)]
        assert {one.name for each in sent for one in each.result()} == {"once"}
    node.process("once").wait()
    assert len([p for p in node.processes(ended=True) if p.name.startswith("once")]) == 1
