"""Tests that SIGKILL and Ctrl-C leave correct accounts and no orphan processes."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import cast

import pytest

from maxwell.engine.cells.handle import Cell
from maxwell.engine.core.clock import EPOCH_NS
from maxwell.records.events import read_events
from maxwell.records.run_metrics import ProcessRecord
from maxwell.records.status_snapshot import NodeView
from support.fleets import Run, exited, process, run
from support.guests import REPOSITORY, SLEEP_FOREVER, hostile_set, program, write
from support.program import (
    HANG_S,
    assert_no_traceback,
    assert_refused,
    await_true,
    cells_of,
    children_of,
    environment,
    events_so_far,
    is_running,
    kill,
    maxwell,
    report_of,
    started,
)

pytestmark = [pytest.mark.native, pytest.mark.slow]

ENDLESS = """
[node]
budget = "900 J"
cells = 2
[[process]]
name = "loop"
module = "samples:spin.wasm"
funds = "300 J"
[[process]]
name = "leech"
module = "samples:leech.wasm"
funds = "300 J"
"""


class CellKiller:
    """Kills a cell of this process's run, at the first view that is not before a given epoch."""

    def __init__(self, epoch: int) -> None:
        self.at_ns = epoch * EPOCH_NS
        self.killed: list[int] = []

    def __call__(self, view: NodeView) -> None:
        if not self.killed and view.elapsed_ns >= self.at_ns:
            pid = cells_of(os.getpid())[0]
            self.killed.append(pid)
            kill(pid)
            await_true("the cell has exited", lambda: not is_running(pid))


def run_with_cell_killer(tmp_path: Path, killer: CellKiller, *, deterministic: bool) -> Run:
    sleeper = write(tmp_path, "sleepy", program(SLEEP_FOREVER))
    return run(
        [
            process("a", "samples:spin.wasm", funds="90 J"),
            process("b", "samples:leech.wasm", funds="90 J"),
            process("c", sleeper, funds="90 J"),
            process("d", sleeper, funds="90 J"),
            process("late", "samples:hello.wasm", funds="10 J", start_after="700 ms"),
        ],
        cells=2,
        deterministic=deterministic,
        duration="200 s",
        until=exited("late"),
        on_view=killer,
        out=tmp_path / "run",
    )


@pytest.mark.parametrize("deterministic", [True, False])
def test_killed_cell_loses_only_its_own_processes(tmp_path: Path, deterministic: bool) -> None:
    killer = CellKiller(3)
    result = run_with_cell_killer(tmp_path, killer, deterministic=deterministic)
    assert len(killer.killed) == 1
    outcomes = result.outcomes
    lost = {name for name, outcome in outcomes.items() if outcome == "lost"}
    assert 1 <= len(lost) < 4
    (event,) = result.events("cell_lost")
    assert set(event.fields["processes"]) == lost  # pyright: ignore[reportArgumentType]
    assert "SIGKILL" in event.text("how")
    (cell,) = {result[name].cell for name in lost}
    assert event.integer("cell") == cell
    for name in ("a", "b", "c", "d"):
        record = result[name]
        if name in lost:
            assert "SIGKILL" in record.reason
            # Its unspent credits are refunded to its account.
            assert record.paid_credits + record.returned_credits == 90_000_000
        else:
            assert record.cell != cell
            assert record.outcome == "deadline"
    # The cell is restarted, the restart is logged, and a later process still runs.
    assert len(result.events("cell_restarted")) == 1
    assert result.report.record.cells[cell].restarts == 1
    assert outcomes["late"] == "finished"
    assert any("lost" in text for text in result.report.warnings)


def test_repeated_cell_crashes_do_not_end_the_run(tmp_path: Path) -> None:
    """Repeatedly killing one cell does not affect processes on the other."""
    killed: list[int] = []

    def kill_last(view: NodeView) -> bool:
        del view
        cells = cells_of(os.getpid())
        if len(cells) == 2 and cells[-1] not in killed:
            if len(killed) == 3:
                return True
            killed.append(cells[-1])
            kill(cells[-1])
        return False

    result = run(
        [process(name, "samples:spin.wasm", funds="90 J") for name in "abcd"],
        cells=2,
        deterministic=False,
        duration="200 s",
        until=kill_last,
        out=tmp_path / "run",
    )
    assert len(killed) == 3
    (cell,) = {event.integer("cell") for event in result.events("cell_lost")}
    assert len(result.events("cell_restarted")) == 3
    others = [record for record in result.report.record.processes if record.cell != cell]
    assert others
    assert {record.outcome for record in others} == {"deadline"}


def test_guests_do_not_wait_for_abandoned_cells(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The command cell keeps the run alive after the last per-core cell is gone."""
    monkeypatch.setattr(Cell, "try_restart", lambda *_: False)
    late = process("late", "samples:hello.wasm", funds="10 J", start_after="2 s")
    result = run(
        [{"name": "command", "command": ["sleep", "60"], "funds": "10 J"}, late],
        cells=1,
        deterministic=False,
        duration="20 s",
        until=exited("late"),
        on_view=CellKiller(0),
        out=tmp_path / "run",
    )
    assert result["late"].cause in {"start_failed", "supervisor_lost"}


@pytest.mark.parametrize("deterministic", [True, False])
def test_killed_cell_conserves_staked_credits(tmp_path: Path, deterministic: bool) -> None:
    """Locked and unsettled stakes remain part of the lease when the cell dies."""
    killer = CellKiller(1)
    result = run(
        [
            process(name, f"samples:{name}.wasm", funds="2 J", rewards=["text"])
            for name in ("learner", "noise", "copier", "looper")
        ],
        sponsors=[{"name": "reader", "escrow": "2 J"}],
        rewards=[
            {
                "name": "text",
                "sponsor": "reader",
                "resolver": "stream",
                "file": str(REPOSITORY / "examples/information/devil.txt"),
                "pays": "3 uJ",
            }
        ],
        deterministic=deterministic,
        duration="200 s",
        on_view=killer,
        out=tmp_path / "run",
    )
    assert len(killer.killed) == 1
    assert result.outcomes["looper"] == "lost"
    for record in result.report.record.processes:
        out = record.paid_credits + record.stake_lost_credits + record.returned_credits
        assert out == 2_000_000 + record.earned_credits, record.name
    assert result.report.credits.escrowed == 2_000_000 + sum(
        p.stake_lost_credits - p.earned_credits for p in result.report.record.processes
    )


def test_the_only_cell_is_killed(tmp_path: Path) -> None:
    result = run(
        [process("a", "samples:spin.wasm", funds="9 J")],
        on_view=CellKiller(2),
        out=tmp_path / "run",
    )
    record = result["a"]
    assert record.outcome == "lost"
    assert record.paid_credits + record.returned_credits == 9_000_000
    assert record.energy_uj > 0


def test_a_killed_cell_accounts_for_all_but_its_last_slice(tmp_path: Path) -> None:
    """Shared-memory slots outlive the cell, so the energy used so far is still billed."""
    result = run(
        [
            process("a", "samples:spin.wasm", funds="90 J"),
            process("b", "samples:leech.wasm", funds="90 J"),
        ],
        deterministic=False,
        on_view=CellKiller(5),
        duration="60 s",
        out=tmp_path / "run",
    )
    samples = result.events("sample")
    assert samples
    rows = cast("list[list[object]]", samples[-1].fields["processes"])
    for row in rows:
        assert result[str(row[0])].energy_uj >= int(str(row[5]))
    for name in ("a", "b"):
        assert result[name].outcome == "lost"


def test_a_module_whose_cell_is_lost_exits_with_125(tmp_path: Path) -> None:
    arguments = ("run", "samples:spin.wasm", "--budget", "900J", "--out", "run")
    with started(*arguments, cwd=tmp_path) as child:
        await_true("a sample", lambda: any_event(tmp_path / "run", "started"), while_runs=child)
        kill(cells_of(child.pid)[0])
        assert child.wait(HANG_S) == 125
    err = (tmp_path / "stderr").read_text()
    assert_no_traceback(err)
    assert "lost" in err
    assert report_of(tmp_path / "run")["conservation_ok"] is True


def any_event(directory: Path, name: str) -> bool:
    return any(event["event"] == name for event in events_so_far(directory))


def leftover_directories(pid: int) -> list[Path]:
    pattern = f"maxwell-{pid}-*"
    return [*Path(tempfile.gettempdir()).glob(pattern), *Path("/dev/shm").glob(pattern)]


def test_cells_exit_when_parent_is_killed(tmp_path: Path) -> None:
    (tmp_path / "f.toml").write_text(ENDLESS)
    with started("run", "f.toml", "--out", "run", cwd=tmp_path) as child:
        await_true(
            "both started", lambda: count_events(tmp_path / "run", "started") == 2, while_runs=child
        )
        cells = cells_of(child.pid)
        assert len(cells) == min(2, len(os.sched_getaffinity(0)))
        child.kill()
        assert child.wait(HANG_S) == -signal.SIGKILL
        await_true("the cells are gone", lambda: not any(is_running(pid) for pid in cells))
        # The temporary directories remain until the next run removes them.
        assert leftover_directories(child.pid)
        names = {event.name for event in read_events(tmp_path / "run/events.jsonl")}
        assert {"run_started", "started", "sample"} <= names
        why = maxwell("why", "loop", "--run", "run", cwd=tmp_path)
        assert_no_traceback(why.err)
        assert why.code == 0, why.err
        assert why.out.startswith(b"loop: lost ")
        assert "no report" in why.err
        assert_partial_receipts_verify(tmp_path)
        result = maxwell("run", "samples:hello.wasm", "--deterministic", cwd=tmp_path)
        assert result.code == 0
        assert leftover_directories(child.pid) == []


def assert_partial_receipts_verify(cwd: Path) -> None:
    """Asserts that existing receipts verify and the audit reports the truncation."""
    result = maxwell("audit", "run", cwd=cwd)
    assert_refused(result, 1, "MX1611", "summary.cbor is missing")
    assert b"receipts  ok " in result.out
    result = maxwell("receipt", "verify", "run", cwd=cwd)
    assert result.code == 0, result.err
    data = (cwd / "run/receipts.cbor").read_bytes()
    (cwd / "run/receipts.cbor").write_bytes(data[:-3])
    assert_refused(maxwell("audit", "run", cwd=cwd), 1, "MX1610", "truncated after")


def count_events(directory: Path, name: str) -> int:
    return sum(event["event"] == name for event in events_so_far(directory))


def test_idle_cells_exit_when_parent_is_killed(tmp_path: Path) -> None:
    """A cell with only sleeping guests also detects its parent's exit."""
    module = write(tmp_path, "sleepy", program(SLEEP_FOREVER))
    arguments = ("run", module, "--budget", "900J", "--out", "run")
    with started(*arguments, cwd=tmp_path) as child:
        await_true("it started", lambda: any_event(tmp_path / "run", "started"), while_runs=child)
        cells = cells_of(child.pid)
        child.kill()
        child.wait(HANG_S)
        await_true("the cell is gone", lambda: not any(is_running(pid) for pid in cells))


def test_a_parent_killed_while_compiling_leaves_nothing(tmp_path: Path) -> None:
    """Kills the parent during a slow compilation of 99,999 functions."""
    (tmp_path / "x.wasm").write_bytes(slow_module())
    cache = {"MAXWELL_CACHE_DIR": str(tmp_path / "cache")}
    with started("run", "x.wasm", cwd=tmp_path, env=cache) as child:
        await_true(
            "it compiles",
            lambda: children_of(child.pid, b"maxwell.engine.drivers.wasm.compile_main"),
            while_runs=child,
        )
        helpers = children_of(child.pid, b"maxwell.engine.drivers.wasm.compile_main")
        child.kill()
        child.wait(HANG_S)
        await_true("the helper is gone", lambda: not any(is_running(p) for p in helpers))


def test_an_admission_process_dies_with_its_parent() -> None:
    """A hung admission process dies with its parent, even if it starts too late."""
    helper = (
        "import os, time; from maxwell.util.parent_death import die_with_parent; "
        "print(os.getpid(), die_with_parent(os.getppid()), die_with_parent(1 << 30), flush=True); "
        "time.sleep(600)"
    )
    parent = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {helper!r}])"
    with subprocess.Popen(
        [sys.executable, "-c", parent], stdout=subprocess.PIPE, text=True
    ) as child:
        assert child.stdout is not None
        pid, in_time, late = child.stdout.readline().split()
        assert (in_time, late) == ("True", "False")
        assert is_running(int(pid))
        child.kill()
    await_true("the helper is gone", lambda: not is_running(int(pid)))


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_fleet_settles_first(tmp_path: Path, number: signal.Signals) -> None:
    (tmp_path / "f.toml").write_text(ENDLESS)
    with started("run", "f.toml", "--out", "run", cwd=tmp_path) as child:
        await_true(
            "both started", lambda: count_events(tmp_path / "run", "started") == 2, while_runs=child
        )
        cells = cells_of(child.pid)
        child.send_signal(number)
        assert child.wait(HANG_S) == 130
    assert b"conservation: ok" in (tmp_path / "stdout").read_bytes()
    assert_no_traceback((tmp_path / "stderr").read_text())
    data = report_of(tmp_path / "run")
    audit = maxwell("audit", "run", cwd=tmp_path)
    assert audit.code == 0, audit.err
    assert data["interrupted"] is True
    assert {p["outcome"] for p in data["processes"]} == {"killed"}
    assert not any(is_running(pid) for pid in cells)
    assert leftover_directories(child.pid) == []


def test_sigint_to_process_group_settles_before_cells_exit(tmp_path: Path) -> None:
    """Ctrl-C must not kill the cells before the parent has settled accounts."""
    (tmp_path / "f.toml").write_text(ENDLESS)
    code = "import sys; from maxwell.cli import main; sys.exit(main())"
    with (tmp_path / "err").open("wb") as err:
        child = subprocess.Popen(
            [sys.executable, "-c", code, "run", "f.toml", "--out", "run"],
            cwd=tmp_path,
            env=environment(),
            stdout=subprocess.DEVNULL,
            stderr=err,
            start_new_session=True,
        )
    try:
        await_true(
            "both started", lambda: count_events(tmp_path / "run", "started") == 2, while_runs=child
        )
        for cell in cells_of(child.pid):
            os.kill(cell, signal.SIGINT)
        os.killpg(child.pid, signal.SIGINT)
        assert child.wait(HANG_S) == 130
    finally:
        if child.poll() is None:
            child.kill()
            child.wait()
    data = report_of(tmp_path / "run")
    assert {p["outcome"] for p in data["processes"]} == {"killed"}
    assert data["cells"][0]["restarts"] == 0


def test_an_interrupt_while_compiling(tmp_path: Path) -> None:
    """One Ctrl-C during compilation exits and leaves no temporary files."""
    (tmp_path / "x.wasm").write_bytes(slow_module())
    cache = {"MAXWELL_CACHE_DIR": str(tmp_path / "cache")}
    with started("run", "x.wasm", cwd=tmp_path, env=cache) as child:
        await_true(
            "it compiles",
            lambda: children_of(child.pid, b"maxwell.engine.drivers.wasm.compile_main"),
            while_runs=child,
        )
        child.send_signal(signal.SIGINT)
        assert child.wait(HANG_S) == 130
        assert leftover_directories(child.pid) == []
    assert_no_traceback((tmp_path / "stderr").read_text())


def slow_module() -> bytes:
    """Builds a module just under the function limit, which takes seconds to compile."""
    return cast("bytes", hostile_set().functions(99_999))


def test_unresponsive_cell_does_not_block_others(tmp_path: Path) -> None:
    """Sampling continues while one cell is stopped, and the run settles normally."""
    stopped: list[int] = []
    samples_before = 0

    def stop_for_five_samples(view: NodeView) -> bool:
        nonlocal samples_before
        samples = count_events(tmp_path / "run", "sample")
        if not stopped and all(shown.energy_uj for shown in view.processes):
            stopped.append(cells_of(os.getpid())[0])
            os.kill(stopped[0], signal.SIGSTOP)
            samples_before = samples
        if not stopped or samples < samples_before + 5:
            return False
        os.kill(stopped[0], signal.SIGCONT)
        return True

    result = run(
        [process(name, f"samples:{name}.wasm", funds="900 J") for name in ("spin", "leech")],
        cells=2,
        deterministic=False,
        duration="200 s",
        until=stop_for_five_samples,
        out=tmp_path / "run",
    )
    assert count_events(tmp_path / "run", "sample") >= samples_before + 5
    assert result.outcomes == {"spin": "deadline", "leech": "deadline"}
    assert not result.events("cell_lost")


@pytest.mark.parametrize("deterministic", [True, False])
def test_restarted_cell_continues_run_clock(tmp_path: Path, deterministic: bool) -> None:
    """A restarted cell continues the run's clock, so timestamps stay ordered."""
    start_ms = 300 if deterministic else 1_500  # Leaves a loaded host time to restart the cell.
    late = {"start_after": f"{start_ms} ms", "deadline": "400 ms"}
    result = run(
        [
            process("a", "samples:spin.wasm", funds="900 J"),
            process("b", "samples:spin.wasm", funds="900 J"),
            process("c", "samples:spin.wasm", funds="900 J", **late),
        ],
        cells=2,
        deterministic=deterministic,
        duration="200 s",
        until=exited("c"),
        on_view=CellKiller(1),
        out=tmp_path / "run",
    )
    a, c = result["a"], result["c"]
    assert (a.outcome, c.outcome, c.cell) == ("lost", "deadline", a.cell)
    assert a.born_ns <= a.died_ns <= start_ms * 1e6
    # The clocks of cells and parent begin within an epoch of each other.
    assert c.born_ns >= start_ms * 1e6 - EPOCH_NS
    assert_ended_between(c, 350e6, 450e6, deterministic=deterministic)


@pytest.mark.parametrize("deterministic", [True, False])
def test_a_deadline_counts_from_the_start(tmp_path: Path, deterministic: bool) -> None:
    """The deadline is measured from the process's start, not from its cell's last report."""
    result = run(
        [process("a", "samples:spin.wasm", start_after="150 ms", deadline="250 ms")],
        deterministic=deterministic,
        duration="200 s",
    )
    a = result["a"]
    assert a.outcome == "deadline"
    assert_ended_between(a, 249e6, 400e6, deterministic=deterministic)


def assert_ended_between(
    spinner: ProcessRecord, low_ns: float, high_ns: float, *, deterministic: bool
) -> None:
    """A loaded host can delay the end, but the process must not get CPU time meanwhile."""
    lifetime_ns = spinner.died_ns - spinner.born_ns
    assert lifetime_ns >= low_ns
    assert (lifetime_ns if deterministic else spinner.cpu_ns) <= high_ns
