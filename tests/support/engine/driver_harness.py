"""An engine with real cells and a minimal event loop, for testing drivers."""

from itertools import count

from maxwell.config.schema import (
    VM_MEMORY_MAX_BYTES,
    AccountConfig,
    FleetConfig,
    NodeConfig,
    ProcessConfig,
)
from maxwell.engine.auction_engine import AuctionEngine
from maxwell.engine.core.clock import RunClock
from maxwell.engine.core.journal import Journal
from maxwell.engine.core.process_reports import process_record
from maxwell.util.clock import SYSTEM_CLOCK
from support.program import HANG_S, await_true

WORKLOADS = {
    "wasm": {
        "hello": {"module": "samples:hello.wasm", "args": ("Ada",)},
        "spin": {"module": "samples:spin.wasm"},
        "missing": {"module": "missing.wasm"},
    },
    "process": {
        "hello": {"command": ("echo", "hello, Ada")},
        "spin": {"command": ("sh", "-c", "while :; do :; done")},
        "missing": {"command": ("./missing",)},
    },
}
WORKLOADS["vm"] = {
    name: settings | {"vm": True, "confine": True, "memory_max_bytes": VM_MEMORY_MAX_BYTES}
    for name, settings in WORKLOADS["process"].items()
}


class Harness:
    """Runs the workloads of one driver."""

    def __init__(self, stack, base, driver, *, cells=1):
        node = NodeConfig(cells=cells, budget_uj=10**12, core_power_mw=5_000, idle_power_mw=1_000)
        account = AccountConfig(name="a", funds_uj=10**12)
        fleet = FleetConfig(node=node, accounts=(account,), processes=(), base_dir=base)
        self.base, self.stdout, self._numbers = base, {}, count()
        journal = Journal(None, None, self._on_output)
        self.engine = AuctionEngine(
            stack, fleet, journal, clock=RunClock(SYSTEM_CLOCK), processes_max=128
        )
        self.engine.announce()
        self.driver = self.engine.drivers[driver]

    def _on_output(self, name, stream, data, _lost):
        if stream == "stdout":
            self.stdout[name] = self.stdout.get(name, b"") + data

    def spec(self, workload, **settings):
        defaults = {"funds_uj": 10**9, "bid_ppm": 2_000_000} | WORKLOADS[self.driver.name][workload]
        return ProcessConfig(name=f"p{next(self._numbers)}", account="a", **defaults | settings)

    def start(self, workload, **settings):
        spec = self.spec(workload, **settings)
        entry = self.engine.add(spec, self.driver.prepare([spec], self.base)[spec.name])
        self.engine.placement.place(entry)
        return entry

    def run_until(self, condition):
        def step():
            self.engine.cell_pool.flush()
            self.engine.poll(0.02)
            self.engine.end_epoch()  # Also checks that credits are conserved.
            return bool(condition())

        await_true("the engine reaches the expected state", step, within_s=HANG_S)

    def wait(self, entry, *, added_credits=0):
        self.run_until(lambda: entry.exit_status)
        record = process_record(entry)
        funded = entry.config.funds_uj + added_credits
        assert record.paid_credits + record.returned_credits == funded
        return record
