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

from inference.fleet_helpers import MLP, guest, inputs
from maxwell.config.parse import parse_fleet
from maxwell.config.schema import AccountConfig, FleetConfig, ProcessConfig
from maxwell.engine.core.clock import RunClock
from maxwell.engine.core.journal import Journal
from maxwell.engine.core.workdir import child_environment
from maxwell.engine.drivers.wasm.admission import Admissions
from maxwell.engine.engine import Engine
from maxwell.util.cache_dir import cache_dir
from outbound.conftest import Server, server
from support.guests import write
from support.program import await_true

__all__ = ["server"]
pytestmark = pytest.mark.native
AT_ONCE = 8
FIRST = 40
"""Number of processes to run before measuring, so that one-time allocations are done."""
MORE = 160
CONTAINERS = (dict, list, set, deque)


def everything(url: str) -> bytes:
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


class LongLived:
    """An engine configured as in the daemon, with a manually stepped event loop."""

    def __init__(self, stack: ExitStack, folder: Path, fleet: FleetConfig, module: str) -> None:
        clock = RunClock(is_virtual=False)
        journal = Journal(None, None, None)
        self.engine = Engine(stack, fleet, journal, clock=clock, places=AT_ONCE)
        self.engine.announce()
        environ = child_environment()
        admissions = Admissions(
            self.engine.compiled_folder,
            cache_dir(environ),
            environ,
            metering=self.engine.config.metering,
        )
        (self._admitted,) = admissions.admit_all([("all", Path(module))]).values()
        self._started = 0

    def see(self, count: int) -> None:
        """Starts `count` processes and waits for them to exit."""
        last = self._started + count
        await_true("all have ended", lambda: self.turn(last))

    def turn(self, last: int) -> bool:
        """Runs one loop iteration; returns whether `last` processes have started and exited."""
        engine = self.engine
        while self._started < last and len(engine.processes.known) < AT_ONCE:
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
        engine.poll()
        engine.end_epoch()
        for entry in engine.processes.drain_exited():
            assert entry.death is not None
            assert (entry.death.outcome, entry.death.exit_code) == ("finished", 0), entry.death
            engine.forget(entry)
        engine.processes.drain_started()
        return self._started == last and not engine.processes.known


def sizes(root: object) -> Counter[str]:
    """Counts the elements of each container reachable from `root`, by attribute path."""
    found: Counter[str] = Counter()
    seen: set[int] = set()
    waiting: list[tuple[str, object]] = [("engine", root)]
    while waiting:
        where, one = waiting.pop()
        if id(one) in seen or len(where) > 200:
            continue
        seen.add(id(one))
        if isinstance(one, CONTAINERS):
            found[where] += len(one)
            values = list(one.values()) if isinstance(one, dict) else list(one)
            waiting += [(f"{where}[]", value) for value in values]
        elif type(one).__module__.startswith("maxwell"):
            names = [*getattr(one, "__dict__", ()), *getattr(type(one), "__slots__", ())]
            waiting += [(f"{where}.{n}", getattr(one, n)) for n in names if hasattr(one, n)]
    return found


@pytest.fixture
def node(tmp_path: Path, server: Server) -> Iterator[LongLived]:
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
        yield LongLived(stack, tmp_path, fleet, write(tmp_path, "all", everything(server.url)))


def test_nothing_grows_with_the_processes_of_a_node(node: LongLived) -> None:
    node.see(FIRST)
    before = sizes(node.engine)
    node.see(MORE)
    gc.collect()
    grown = {where: size - before[where] for where, size in sizes(node.engine).items()}
    assert {where: by for where, by in grown.items() if by > MORE // 4} == {}
    node.engine.stop("killed", "the test is over")


def test_a_request_waits_until_its_price_is_on_disk(node: LongLived, server: Server) -> None:
    looks: list[bool] = []
    node.engine.commit = lambda: looks.append(False) or False
    await_true("it waits for a full disk", lambda: node.turn(1) or len(looks) > 5)
    assert not server.seen
    node.engine.commit = lambda: True
    await_true("it has its answer", lambda: node.turn(1))
    assert len(server.seen) == 1
    node.engine.stop("killed", "the test is over")
