"""A daemon's settlements skip the jobs that only pay rent, without losing track of them."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from maxwell.engine import engine as engine_module
from maxwell.engine.core import idle_jobs, job_funds, working_balance
from maxwell.engine.core.clock import LARGE_FLEET_SETTLE_EPOCHS, LARGE_FLEET_SIZE
from maxwell.engine.core.process_reports import process_record
from maxwell.engine.core.process_state import PAUSED_STATE, ProcessEntry
from maxwell.engine.core.receipt_hooks import Accounting
from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.engine.subsystems.receipts import ReceiptSubsystem
from maxwell.engine.subsystems.top_up import TopUps
from maxwell.records.exit_status import ExitStatus
from support.engine.driver_harness import Harness

pytestmark = pytest.mark.native

SLEEPERS = 6
KILLED = ExitStatus("killed", "kill_requested", "killed by the test")


class Visits(Subsystem):
    """Records the pids of the latest settlement."""

    def __init__(self) -> None:
        self.pids: set[int] = set()
        self.count = 0

    def on_settlement(self, slots) -> None:
        self.pids = set(slots)
        self.count += 1


class Node(Harness):
    """An engine with idle jobs, whose sweep is off."""

    def __init__(self, stack: ExitStack, base: Path) -> None:
        super().__init__(stack, base, "process")
        self.visits = Visits()
        self.engine.subsystems += (self.visits,)
        self.sleepers = [self.start("hello", command=("sleep", "600")) for _ in range(SLEEPERS)]

    def is_idle(self, *entries: ProcessEntry) -> bool:
        return all(entry in self.engine.processes.idle.values() for entry in entries)

    def pass_second(self) -> None:
        for _ in range(LARGE_FLEET_SETTLE_EPOCHS):
            self.engine.end_epoch()

    def script(self, text: str, **settings: object) -> ProcessEntry:
        """Starts a shell script that prints a line once it is ready, and waits until it is idle."""
        entry = self.start("hello", command=("sh", "-c", text), **settings)
        self.run_until(lambda: entry.name in self.stdout and self.is_idle(entry))
        return entry


@pytest.fixture(scope="module")
def shared_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        patch.setattr(idle_jobs, "SWEEP_JOBS", 0)
        yield Node(stack, tmp_path_factory.mktemp("idle"))


@pytest.fixture
def node(shared_node: Node) -> Iterator[Node]:
    """The node with only its sleepers, all of them idle."""
    node, processes = shared_node, shared_node.engine.processes
    node.run_until(lambda: not node.visits.pids and node.is_idle(*node.sleepers))
    yield node
    for entry in list(processes):
        if entry not in node.sleepers:
            node.engine.placement.kill(entry.name, KILLED)
    node.run_until(lambda: len(processes.current) == SLEEPERS)


def test_settlement_visits_only_jobs_that_changed(node: Node) -> None:
    busy = node.start("spin")
    node.run_until(lambda: busy.energy_uj and node.visits.pids == {busy.pid})


def test_paused_job_with_top_ups_is_idle_until_it_is_resumed(node: Node) -> None:
    entry, errors = node.start("spin", top_up=True), []
    node.engine.pauses.request(entry, "pause", errors.append)
    node.run_until(lambda: errors and node.is_idle(entry))
    before_uj = entry.energy_uj
    node.engine.pauses.request(entry, "resume", errors.append)
    node.run_until(lambda: errors == [None, None] and entry.energy_uj > before_uj)


def test_sweep_takes_turns(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idle_jobs, "SWEEP_JOBS", 2)
    monkeypatch.setattr(idle_jobs, "SWEEP_SETTLEMENTS", 1)

    def sweeps_all() -> bool:
        turns = []
        for _ in range(SLEEPERS // 2):
            node.pass_second()
            turns += node.visits.pids
        return sorted(turns) == [entry.pid for entry in node.sleepers]

    node.run_until(sweeps_all)


def test_small_idle_node_settles_all_jobs_once_a_second(node, monkeypatch):
    monkeypatch.setattr(idle_jobs, "SWEEP_JOBS", SLEEPERS)

    def settles_once():
        before = node.visits.count
        node.pass_second()
        return node.visits.count == before + 1

    node.run_until(settles_once)
    assert node.visits.pids == {entry.pid for entry in node.sleepers}


def test_job_that_wakes_is_billed(node: Node) -> None:
    os.mkfifo(node.base / "go")
    entry = node.script("echo ready; read line < go; while :; do :; done")
    before_uj = entry.energy_uj
    (node.base / "go").write_text("go\n")
    node.run_until(lambda: node.engine.economy.ledger.statement(entry.pid).burned > before_uj)


def test_small_balance_pays_for_a_burst_that_ends_before_its_cell_notices(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(working_balance, "SPARE_DIVISOR", 10**18)
    monkeypatch.setattr(working_balance, "NEEDED_CPU_MS", 10)
    os.mkfifo(gate := node.base / "burst")
    script = f"echo ready; read line < {gate}; ulimit -t 1; while :; do :; done"
    entry = node.script(script, default_budget_uj=10**9, bid_ppm=None)
    cell, tree = node.engine.cell_pool.cells[-1], node.driver._trees[entry.pid]
    os.kill(cell.pid, signal.SIGSTOP)
    try:
        gate.write_text("go\n")
        node.run_until(lambda: tree.is_over)
    finally:
        os.kill(cell.pid, signal.SIGCONT)
    node.run_until(lambda: entry.exit_status)
    assert process_record(entry).energy_uj > 10 * entry.funds.opening_credits
    assert process_record(entry).uncollected_uj == 0


def test_status_and_final_bill_include_unsettled_rent(node: Node) -> None:
    entry, engine = node.script("echo ready; exec sleep 600"), node.engine
    paid = entry.bill.paid_credits
    node.run_until(lambda: engine.refresh(entry).bill.paid_credits > paid)
    paid = entry.bill.paid_credits
    engine.placement.kill(entry.name, KILLED)
    assert node.wait(entry).paid_credits >= paid


def test_idle_job_is_settled_as_rent_drains_it(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(idle_jobs, "RENT_DIVISOR", 10**9)
    entry = node.script("echo ready; exec sleep 600", top_up=True)
    refilled = entry.funds.refilled_credits
    node.run_until(lambda: entry.funds.refilled_credits > refilled + 1_000)


@pytest.mark.parametrize("was_idle", [False, True])
def test_top_up_of_low_balance_does_not_wait_for_slow_settlement(
    node: Node, monkeypatch: pytest.MonkeyPatch, was_idle: bool
) -> None:
    os.mkfifo(gate := node.base / f"spin-{was_idle}")
    entry = node.script(f"echo ready; read line < {gate}; while :; do :; done", top_up=True)
    monkeypatch.setattr(job_funds, "LOW_BALANCE_RENT_S", 10**9)
    if not was_idle:
        node.engine.wake(entry)
    monkeypatch.setattr(engine_module, "LARGE_FLEET_SIZE", 0)
    monkeypatch.setattr(engine_module, "LARGE_FLEET_SETTLE_EPOCHS", 10**9)
    refilled = entry.funds.refilled_credits
    gate.write_text("go\n")
    node.run_until(lambda: entry.funds.refilled_credits > refilled)


def test_job_with_little_rent_left_is_not_skipped(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    entry = node.script("echo ready; exec sleep 600")
    monkeypatch.setattr(job_funds, "LOW_BALANCE_RENT_S", 10**9)
    node.engine.wake(entry)
    node.engine.end_epoch()
    assert not node.is_idle(entry)


def test_paused_job_resumes_once_its_account_can_pay(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(TopUps, "refill", lambda *_: {})
        entry = node.start("spin", top_up=True, on_broke="pause", funds_uj=10**6)
        node.run_until(
            lambda: entry.slot and entry.slot.state == PAUSED_STATE and entry.trend.is_steady
        )
    node.engine.end_epoch()
    assert entry.funds.refilled_credits > 0


def test_grace_period_of_idle_job_ends(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node.driver.monitor_type, "grace_ns", 300_000_000)
    entry = node.script("trap '' TERM; echo ready; exec sleep 600")
    node.engine.placement.kill(entry.name, KILLED)
    assert node.wait(entry).outcome == "killed"


def test_receipts_cover_idle_jobs(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    signed: list[set[int]] = []

    class Receipts(Accounting):
        is_wanted = False

        def is_due(self, live_count: int) -> bool:
            return self.is_wanted

        def epoch(self, t_ns, entries, slots, ledger, reading) -> None:
            assert all(ledger.statement(e.pid).rent == slots[e.pid].rent for e in entries)
            signed.append({entry.pid for entry in entries})

    engine = node.engine
    receipts = Receipts()
    signing = ReceiptSubsystem(engine, engine.processes, receipts)
    monkeypatch.setattr(engine.journal, "receipts", receipts)
    monkeypatch.setattr(engine, "subsystems", (*engine.subsystems, signing))
    engine.end_epoch()
    receipts.is_wanted = True
    node.pass_second()
    assert signed[-1] == {entry.pid for entry in node.sleepers}


def test_account_of_idle_jobs_receives_basic_income(node: Node) -> None:
    samples = list(node.engine.processes.account_samples())
    assert [entry.config.account for entry in samples] == ["a"]


def test_long_queue_is_retried_once_a_second(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    engine, attempts = node.engine, []
    spec = node.spec("hello")
    admitted = node.driver.prepare([spec], node.base)[spec.name]
    queue = [engine.add(node.spec("hello"), admitted) for _ in range(LARGE_FLEET_SIZE + 1)]
    with monkeypatch.context() as patch:
        patch.setattr(engine.placement, "place", attempts.append)
        engine.end_epoch()
        assert attempts == queue
        for _ in range(LARGE_FLEET_SETTLE_EPOCHS):
            engine.end_epoch()
        assert attempts == 2 * queue
    for entry in queue:
        engine.end(entry, KILLED, 0)
        engine.forget(entry)


def test_epoch_after_the_last_exit_is_settled(tmp_path: Path) -> None:
    with ExitStack() as stack:
        node = Node(stack, tmp_path)
        for entry in node.sleepers:
            node.engine.placement.kill(entry.name, KILLED)
        node.run_until(lambda: not node.engine.processes.current)
        before = node.visits.count
        node.pass_second()
        assert node.visits.count == before + LARGE_FLEET_SETTLE_EPOCHS
