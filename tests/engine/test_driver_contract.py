"""The contract that every driver fulfils, checked on an engine with real cells."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import count

import pytest

from maxwell.config.schema import AccountConfig, FleetConfig, NodeConfig, ProcessConfig
from maxwell.engine.auction_engine import AuctionEngine
from maxwell.engine.core.clock import RunClock
from maxwell.engine.core.driver import CAPABILITIES
from maxwell.engine.core.event_log_writer import Journal
from maxwell.errors import MaxwellError
from support.program import await_true

pytestmark = pytest.mark.native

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


class Harness:
    """An engine with one cell, and a minimal event loop."""

    def __init__(self, stack, base, driver):
        node = NodeConfig(cells=1, budget_uj=10**12, core_power_mw=5_000, idle_power_mw=1_000)
        account = AccountConfig(name="a", funds_uj=10**12)
        fleet = FleetConfig(node=node, accounts=(account,), processes=(), base_dir=base)
        self.base, self.stdout, self._numbers = base, {}, count()
        journal = Journal(None, None, self._on_output)
        self.engine = AuctionEngine(
            stack, fleet, journal, clock=RunClock(is_virtual=False), processes_max=32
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

        await_true("the engine reaches the expected state", step)

    def wait(self, entry):
        self.run_until(lambda: entry.exit_status)
        record = entry.record()
        assert record.paid_credits + record.returned_credits == entry.config.funds_uj
        return record


@pytest.fixture(scope="module", params=sorted(CAPABILITIES))
def node(request, tmp_path_factory):
    with ExitStack() as stack:
        harness = Harness(stack, tmp_path_factory.mktemp("driver"), request.param)
        yield harness
        harness.engine.stop("killed", "the test is over")


def test_driver_is_selected_for_its_workloads(node):
    node.driver.probe()
    assert node.engine.driver_of(node.spec("hello")) is node.driver


def test_prepare_identifies_workloads_by_content_on_any_thread(node):
    specs = [node.spec("hello"), node.spec("hello"), node.spec("spin")]
    with ThreadPoolExecutor(1) as pool:
        admitted = pool.submit(node.driver.prepare, specs, node.base).result()
    first, second, other = (admitted[spec.name].digest for spec in specs)
    assert first == second != other


def test_workload_runs_to_completion_and_is_billed(node):
    record = node.wait(node.start("hello"))
    assert (record.outcome, record.exit_code) == ("finished", 0)
    assert node.stdout[record.name].startswith(b"hello, Ada\n")
    assert record.energy_uj > 0


def test_missing_workload_fails_with_the_not_found_code(node):
    try:
        exit_code = node.wait(node.start("missing")).exit_code
    except MaxwellError as error:
        exit_code = error.exit_code
    assert exit_code == 127
    assert not node.engine.processes.current


@pytest.mark.parametrize("is_running", [False, True])
@pytest.mark.parametrize("requests", [1, 2])
def test_stop_ends_the_workload_with_the_given_reason(node, is_running, requests):
    entry = node.start("spin")
    if is_running:
        node.run_until(lambda: entry.energy_uj)
    for _ in range(requests):
        node.driver.stop(entry, "requested")
    record = node.wait(entry)
    assert (record.outcome, record.reason, record.exit_code) == ("killed", "requested", None)


def test_workload_that_exhausts_its_funds_is_bankrupt(node):
    assert node.wait(node.start("spin", funds_uj=200_000)).outcome == "bankrupt"


def test_stop_and_destroy_after_exit_change_nothing(node):
    node.wait(node.start("hello"))  # The first job opens descriptors that the driver keeps.
    descriptors = len(os.listdir("/proc/self/fd"))
    entry = node.start("hello")
    record = node.wait(entry)
    node.driver.destroy(entry)
    node.driver.stop(entry, "too late")
    assert node.wait(node.start("hello")).outcome == "finished"
    assert entry.record() == record
    node.run_until(lambda: len(os.listdir("/proc/self/fd")) <= descriptors)


def test_only_movable_workloads_can_migrate_after_placement(node):
    entry = node.start("hello")
    assert entry.started != node.driver.capabilities.movable
    node.wait(entry)


def test_cell_crash_loses_the_workload_and_the_driver_continues(node):
    entry = node.start("spin")
    node.run_until(lambda: entry.energy_uj)
    node.engine.cell_pool.send_signal(signal.SIGKILL)
    assert node.wait(entry).outcome == "lost"
    assert node.wait(node.start("hello")).outcome == "finished"
