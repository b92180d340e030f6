"""Tests that the engine releases all state of an exited process, whatever its outcome."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from maxwell.config.module_resolver import resolve_module
from maxwell.config.schema import AccountConfig, FleetConfig, NodeConfig, ProcessConfig
from maxwell.engine.auction_engine import AuctionEngine
from maxwell.engine.core.clock import RunClock
from maxwell.engine.core.journal import Journal
from maxwell.engine.core.process_state import ProcessEntry
from maxwell.engine.core.temp_dirs import child_environment
from maxwell.engine.drivers.wasm.module_compiler import ModuleCompiler
from maxwell.errors import LedgerError
from maxwell.util.cache_dir import cache_dir
from maxwell.util.clock import SYSTEM_CLOCK
from support.exit_causes import KILLED
from support.program import await_true

pytestmark = pytest.mark.native

FUNDS_UJ = 1_000_000
BELOW_RESERVE_PPM = 1
"""A bid below the reserve price, so that the process is never scheduled."""


class EngineHarness:
    """A two-cell engine with a minimal event loop that the test steps manually."""

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        node = NodeConfig(cells=2, budget_uj=10**9, core_power_mw=5_000, idle_power_mw=1_000)
        account = AccountConfig(name="a", funds_uj=10**9)
        fleet = FleetConfig(node=node, accounts=(account,), processes=(), base_dir=directory)
        clock = RunClock(SYSTEM_CLOCK)
        self.engine = AuctionEngine(
            stack, fleet, Journal(None, None, None), clock=clock, processes_max=4
        )
        self.engine.announce()
        environ = child_environment()
        admissions = ModuleCompiler(
            self.engine.compiled_folder,
            cache_dir(environ),
            environ,
            metering=self.engine.config.metering,
        )
        (self._admitted,) = admissions.admit_all(
            [("hello", resolve_module("samples:hello.wasm", directory))]
        ).values()

    def start(self, name: str, funds_uj: int = FUNDS_UJ) -> ProcessEntry:
        process = ProcessConfig(
            name=name,
            account="a",
            module="samples:hello.wasm",
            funds_uj=funds_uj,
            bid_ppm=BELOW_RESERVE_PPM,
        )
        entry = self.engine.add(process, self._admitted)
        self.engine.placement.place(entry)
        return entry

    def step(self) -> None:
        cell_pool = self.engine.cell_pool
        cell_pool.flush()
        cell_pool.wait(0.05)
        for cell in cell_pool:
            for report in cell.take_reports():
                self.engine.handle_report(report)
        self.engine.poll_subsystems()
        for entry in self.engine.processes.drain_exited():
            self.engine.forget(entry)


@pytest.fixture
def harness(tmp_path: Path) -> Iterator[EngineHarness]:
    with ExitStack() as stack:
        harness = EngineHarness(stack, tmp_path)
        yield harness
        harness.engine.stop(KILLED)


def test_exited_processes_leave_no_state(harness: EngineHarness) -> None:
    engine = harness.engine
    harness.start("too-poor-to-be-admitted", funds_uj=1)
    moved = harness.start("moved")
    for _ in range(3):
        before = moved.pid
        moved.revoking = True
        engine.send(moved, {"op": "revoke", "pid": before})
        await_true("it is elsewhere", lambda: harness.step() or moved.pid != before)  # noqa: B023
    engine.placement.kill("moved", KILLED)
    engine.placement.apply_kills()
    await_true("all have ended", lambda: harness.step() or not engine.processes.known)
    ledger = engine.economy.ledger
    assert ledger.balance("a") == 10**9 - moved.bill.paid_credits
    for pid in range(1, engine.processes.new_pid()):
        with pytest.raises(LedgerError, match="has no lease"):
            ledger.statement(pid)
