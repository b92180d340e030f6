"""Tests that Ctrl-Z and `fg` stop and resume all of a run's processes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from maxwell.records.status_snapshot import NodeView
from support.fleets import process, run
from support.program import (
    CODE,
    await_true,
    cells_of,
    command_cell_of,
    environment,
    events_so_far,
    is_running,
    report_of,
)

pytestmark = pytest.mark.native

LOOP = ("run", "samples:spin.wasm", "--budget", "9kJ", "--timeout", "1h", "--out", "run")
COMMAND_FLEET = """
[node]
budget = "9 kJ"
cells = 1
[[process]]
name = "ticker"
command = ["sh", "-c", "while :; do echo >> ticks; sleep 0.01; done"]
funds = "1 kJ"
"""


@contextmanager
def job(directory: Path, arguments: Sequence[str] = LOOP) -> Generator[subprocess.Popen[bytes]]:
    """Starts a busy-looping run in a new process group and waits until it runs."""
    with (directory / "log").open("wb") as log:
        child = subprocess.Popen(
            [sys.executable, "-c", CODE, *arguments],
            cwd=directory,
            env=environment(),
            process_group=0,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )
    try:
        await_true("it has begun", lambda: events_so_far(directory / "run"), while_runs=child)
        yield child
    finally:
        if child.poll() is None:
            child.kill()
            child.wait()


def state(pid: int) -> str:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


def signal_job(child: subprocess.Popen[bytes], number: signal.Signals) -> None:
    """Signals the process group and waits until all processes have stopped or resumed."""
    pids = child.pid, *cells_of(child.pid)
    assert len(pids) == 2
    os.killpg(child.pid, number)
    stops = number != signal.SIGCONT
    await_true(number.name, lambda: [state(pid) == "T" for pid in pids] == [stops] * 2)


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTSTP, signal.SIGTTOU])
def test_cells_stop_and_resume_with_their_run(tmp_path: Path, number: signal.Signals) -> None:
    with job(tmp_path) as child:
        for _ in range(2):
            signal_job(child, number)
            signal_job(child, signal.SIGCONT)
        os.killpg(child.pid, signal.SIGINT)
        assert child.wait() == 130
    assert report_of(tmp_path / "run")["conservation_ok"]


def test_a_stopped_run_that_is_killed_leaves_no_cell(tmp_path: Path) -> None:
    with job(tmp_path) as child:
        signal_job(child, signal.SIGTSTP)
        cells = cells_of(child.pid)
        child.kill()
        child.wait()
        await_true("its cells have ended", lambda: not any(map(is_running, cells)))


def test_commands_stop_and_resume_with_their_run(tmp_path: Path) -> None:
    (tmp_path / "fleet.toml").write_text(COMMAND_FLEET)
    ticks = tmp_path / "ticks"

    def is_growing() -> bool:
        before = ticks.stat().st_size
        time.sleep(0.3)
        return ticks.stat().st_size > before

    with job(tmp_path, ("run", "fleet.toml", "--out", "run")) as child:
        await_true("the command runs", ticks.exists, while_runs=child)
        cell = command_cell_of(child.pid)
        signal_job(child, signal.SIGTSTP)
        await_true("the command has stopped", lambda: not is_growing())
        signal_job(child, signal.SIGCONT)
        await_true("the command has resumed", is_growing, while_runs=child)
        signal_job(child, signal.SIGTSTP)
    await_true("the command cell has ended", lambda: not is_running(cell))


def test_suspended_time_does_not_count_toward_duration() -> None:
    """Time spent suspended does not count toward the run's duration."""
    pauses: list[int] = []

    def simulate_suspend(*_: object) -> None:
        began = time.monotonic_ns()
        cells = cells_of(os.getpid())
        await_true("cells stand still", lambda: {state(pid) for pid in cells} == {"T"})
        while time.monotonic_ns() < began + 1_200_000_000:
            time.sleep(0.01)
        pauses.append(time.monotonic_ns() - began)

    def suspend_once(view: NodeView) -> None:
        del view
        if not pauses:
            signal.raise_signal(signal.SIGTSTP)

    before = signal.signal(signal.SIGTSTP, simulate_suspend)
    try:
        spin = process("spin", "samples:spin.wasm", funds="90 J")
        result = run(
            [spin], on_view=suspend_once, deterministic=False, duration="1 s", budget="90 J"
        )
        assert signal.getsignal(signal.SIGTSTP) is simulate_suspend
    finally:
        signal.signal(signal.SIGTSTP, before)
    assert len(pauses) == 1
    assert result.report.record.wall_ns >= 1_000_000_000 + pauses[0]
    times = [view.elapsed_ns for view in result.views]
    assert times == sorted(times)
