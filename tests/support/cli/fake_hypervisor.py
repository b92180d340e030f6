"""A fake `run_fleet` for CLI tests.

It simulates the configured processes with `SyntheticRun`. A process's name selects its outcome: one
named `bankrupt` goes bankrupt, one named `trapped` traps, and so on.
"""

from __future__ import annotations

import time
from types import ModuleType
from typing import TYPE_CHECKING, get_args

import msgspec

from maxwell.config.reward_prices import resolve_prices
from maxwell.records.events import EventLog
from maxwell.records.status_snapshot import NodeView, Outcome
from maxwell.views.report import Report
from support.views.synthetic_run import Guest, SyntheticRun

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from maxwell.config import FleetConfig
    from maxwell.engine.core.prepared_workload import Compiling

OUTCOMES = get_args(Outcome)


class FakeHypervisor(ModuleType):
    """A fake hypervisor module whose attributes control the result of `run_fleet`."""

    def __init__(self) -> None:
        super().__init__("maxwell.engine.runner.fleet")
        self.conservation_ok = True
        self.interrupted = False
        self.logs_events = False
        """Whether the run has events. The CLI draws a chart of them, which is slow."""
        self.exit_code = 0
        self.epoch_s = 0.0
        self.stdout = b""
        self.warnings: tuple[str, ...] = ()
        self.compiling: Compiling | None = None
        self.seen: FleetConfig | None = None

    def priced_fleet(self, config: FleetConfig, **callbacks: Callable[..., None]) -> FleetConfig:
        """Prices every result at a microjoule."""
        del callbacks
        return resolve_prices(config, {reward.name: 1 for reward in config.rewards})

    def run_fleet(
        self,
        config: FleetConfig,
        *,
        out: Path | None,
        on_view: Callable[[NodeView], None],
        on_output: Callable[[str, str, bytes, int], None],
        on_compile: Callable[[Compiling], None],
        on_start: Callable[[], None],
        **callbacks: object,
    ) -> Report:
        """Simulates one synthetic guest per configured process."""
        del callbacks
        self.seen = config
        if self.compiling is not None:
            on_compile(self.compiling)
        on_start()
        run = SyntheticRun(
            [_guest(process.name, process.funds_uj) for process in config.processes],
            seconds=(config.node.duration_ns or 8_000_000_000) / 1e9,
            seed=config.node.seed,
        )
        log = None if out is None else EventLog(out / "events.jsonl")
        for view in run.views(log if self.logs_events else None):
            on_view(view)
            time.sleep(self.epoch_s)
        if log is not None:
            log.close()
        if self.stdout:
            on_output(config.processes[0].name, "stdout", self.stdout, 0)
        record = run.record(self.warnings)
        processes = tuple(
            msgspec.structs.replace(p, exit_code=self.exit_code) if p.outcome == "finished" else p
            for p in record.processes
        )
        record = msgspec.structs.replace(
            record,
            conservation_ok=self.conservation_ok,
            interrupted=self.interrupted,
            processes=processes,
        )
        return Report(record, run_dir=out)


def _guest(name: str, funds: int) -> Guest:
    """Creates a synthetic guest whose outcome is selected by its name prefix."""
    outcome: Outcome = next((o for o in OUTCOMES if name.startswith(o)), "finished")
    if outcome == "bankrupt" or name.startswith(("leech", "loop")):
        return Guest(name, 1.4, 1, funds=funds)
    if outcome == "deadline":
        return Guest(name, 0.0, 1, funds=funds, sleep_until_s=1e9)
    if name.startswith("hog"):
        return Guest(name, 0.3, 1024, funds=funds)
    memory, finish_j = (2, 3.0) if outcome == "finished" else (16, 0.5)
    return Guest(
        name,
        1.0,
        memory,
        results_per_j=300.0,
        pay_uj=4_000,
        finish_j=finish_j,
        planned_outcome=outcome,
        funds=funds,
    )
