"""Tests that engine state does not grow with the number of processes that have exited.

Hundreds of short processes use every configurable subsystem; then all containers reachable from the
engine are measured. Also tests that an outbound request is sent only after its charge is persisted.
"""

from __future__ import annotations

import gc
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest

from maxwell.config.parse import parse_fleet
from maxwell.config.schema import AccountConfig, FleetConfig, ProcessConfig
from maxwell.engine.auction_engine import AuctionEngine
from maxwell.engine.core.clock import RunClock
from maxwell.engine.core.journal import Journal
from maxwell.engine.core.temp_dirs import child_environment
from maxwell.engine.drivers.wasm.module_compiler import ModuleCompiler
from maxwell.util.cache_dir import cache_dir
from maxwell.util.clock import SYSTEM_CLOCK
from support.engine.inference.fleet_helpers import MLP, guest, inputs
from support.exit_causes import KILLED
from support.guests import write
from support.program import await_true
from support.runtimes.outbound.recording_server import Server, server

__all__ = ["server"]
pytestmark = pytest.mark.native
CONCURRENCY = 8
WARMUP_PROCESSES = 40
"""Number of processes to run before measuring, so that one-time allocations are done."""
MEASURED_PROCESSES = 160
CONTAINERS = (dict, list, set, deque)


def all_subsystems_guest(url: str) -> bytes:
    """Builds a module that takes an order, runs a model, sends a request and reports."""
    request = f"GET {url}/v1/chat"
    return guest(
        f"""(drop (call $order (i32.const 0) (i32.const 4096) (i32.const 8192)))
            (call $check (call $infer (i32.const 0) (i32.const 6) (i32.const 0) (i32.const -1)
              (i32.const 16384) (i32.const 128) (i32.const 65536) (i32.const 4096)))
            (call $check (call $ask (i32.const 32) (i32.const {len(request)})
              (i32.const 65536) (i32.const 4096)))
            (drop (call $report (i32.const 24) (i32.const 4)))""",
        data=f'(data (i32.const 24) "1001") (data (i32.const 32) "{request}")',
    )


class EngineHarness:
    """An engine configured as in the daemon, with a manually stepped event loop."""

    def __init__(self, stack: ExitStack, directory: Path, fleet: FleetConfig, module: str) -> None:
        clock = RunClock(SYSTEM_CLOCK)
        journal = Journal(None, None, None)
        self.engine = AuctionEngine(stack, fleet, journal, clock=clock, processes_max=CONCURRENCY)
        self.engine.announce()
        environ = child_environment()
        admissions = ModuleCompiler(
            self.engine.compiled_folder,
            cache_dir(environ),
            environ,
            metering=self.engine.config.metering,
        )
        (self._admitted,) = admissions.admit_all([("all", Path(module))]).values()
        self._started = 0

    def run_processes(self, count: int) -> None:
        """Starts `count` processes and waits for them to exit."""
        last = self._started + count
        await_true("all have ended", lambda: self.step(last))

    def step(self, last: int) -> bool:
        """Runs one loop iteration; returns whether `last` processes have started and exited."""
        engine = self.engine
        while self._started < last and len(engine.processes.known) < CONCURRENCY:
            self._started += 1
            process = ProcessConfig(
                name=f"p{self._started}",
                account="a",
                module="all.wasm",
                funds_uj=10_000_000,
                requests=("search",),
                models=("digits",),
                rewards=("digits", "primes", "own", "sieve", "text"),
            )
            engine.placement.place(engine.add(process, self._admitted))
        engine.cell_pool.flush()
        engine.cell_pool.wait(0.02)
        for cell in engine.cell_pool:
            for report in cell.take_reports():
                engine.handle_report(report)
        engine.poll_subsystems()
        engine.end_epoch()
        for entry in engine.processes.drain_exited():
            assert entry.exit_status is not None
            assert (entry.exit_status.outcome, entry.exit_status.exit_code) == ("finished", 0), (
                entry.exit_status
            )
            engine.forget(entry)
        engine.processes.drain_started()
        return self._started == last and not engine.processes.known


def sizes(root: object) -> Counter[str]:
    """Counts the elements of each container reachable from `root`, by attribute path."""
    found: Counter[str] = Counter()
    seen: set[int] = set()
    waiting: list[tuple[str, object]] = [("engine", root)]
    while waiting:
        path, obj = waiting.pop()
        if id(obj) in seen or len(path) > 200:
            continue
        seen.add(id(obj))
        if isinstance(obj, CONTAINERS):
            found[path] += len(obj)
            values = list(obj.values()) if isinstance(obj, dict) else list(obj)
            waiting += [(f"{path}[]", value) for value in values]
        elif type(obj).__module__.startswith("maxwell"):
            names = [*getattr(obj, "__dict__", ()), *getattr(type(obj), "__slots__", ())]
            waiting += [(f"{path}.{n}", getattr(obj, n)) for n in names if hasattr(obj, n)]
    return found


@pytest.fixture
def node(tmp_path: Path, server: Server) -> Iterator[EngineHarness]:
    tables = {
        "node": {"cells": 1, "budget": "10 kJ", "core_power": "5 W", "idle_power": "1 W"},
        "request": [{"name": "search", "url": server.url, "local": True}],
        "model": [{"name": "digits", "onnx": str(MLP)}],
        "heat": {"sensor": "simulated"},
        "sponsor": [{"name": "s", "escrow": "1 J"}],
        "reward": [
            {"sponsor": "s", "name": "primes", "resolver": "prime", "pays": "1 uJ"},
            {"sponsor": "s", "name": "own", "resolver": "python:judge:no", "pays": "1 uJ"},
            {"sponsor": "s", "name": "sieve", "resolver": "predicate", "pays": "1 uJ"},
            {"sponsor": "s", "name": "text", "resolver": "stream", "file": "x", "pays": "1 uJ"},
            {
                "sponsor": "s",
                "name": "digits",
                "resolver": "proof",
                "model": "digits",
                "inputs": "x.npy",
                "pays": "1 J",
            },
        ],
    }
    (tmp_path / "x").write_text("a text")
    np.save(tmp_path / "x.npy", inputs(4))
    (tmp_path / "judge.py").write_text("def no(line):\n    return False\n")
    fleet = parse_fleet(tables, tmp_path, use="node")
    account = AccountConfig(name="a", funds_uj=9 * 10**9)
    fleet = FleetConfig(
        **{f: getattr(fleet, f) for f in fleet.__struct_fields__} | {"accounts": (account,)}
    )
    with ExitStack() as stack:
        yield EngineHarness(
            stack, tmp_path, fleet, write(tmp_path, "all", all_subsystems_guest(server.url))
        )


@pytest.mark.slow
def test_engine_state_does_not_grow_with_exited_processes(node: EngineHarness) -> None:
    node.run_processes(WARMUP_PROCESSES)
    before = sizes(node.engine)
    node.run_processes(MEASURED_PROCESSES)
    gc.collect()
    grown = {path: size - before[path] for path, size in sizes(node.engine).items()}
    assert {path: by for path, by in grown.items() if by > MEASURED_PROCESSES // 4} == {}
    node.engine.stop(KILLED)


def test_request_waits_until_charge_is_persisted(node: EngineHarness, server: Server) -> None:
    commit_attempts: list[bool] = []
    node.engine.commit = lambda: commit_attempts.append(False) or False
    await_true("it waits for a full disk", lambda: node.step(1) or len(commit_attempts) > 5)
    assert not server.seen
    node.engine.commit = lambda: True
    await_true("it has its answer", lambda: node.step(1))
    assert len(server.seen) == 1
    node.engine.stop(KILLED)
