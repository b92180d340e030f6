"""The contract that every driver fulfils, checked on an engine with real cells.

Select the VM driver with `-k vm`. `MAXWELL_VM_MONITOR` chooses its monitor.
"""

import ast
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

import maxwell.engine
from maxwell.engine.core.driver import CAPABILITIES
from maxwell.engine.core.process_reports import process_record, process_view
from maxwell.engine.drivers.vm.driver import HOLD_TIMEOUTS_NS
from maxwell.errors import MaxwellError
from support.engine.driver_harness import Harness
from support.exit_causes import KILLED
from support.program import HANG_S

pytestmark = pytest.mark.native

DRIVERS = [
    pytest.param(name, marks=[pytest.mark.slow] if name == "vm" else [])
    for name in sorted(CAPABILITIES)
    if CAPABILITIES[name].needs_cell
]
SUSPENDABLE = [driver for driver in DRIVERS if CAPABILITIES[driver.values[0]].suspendable]


@pytest.fixture(scope="module", params=DRIVERS)
def node(request, tmp_path_factory):
    if request.param == "vm":
        request.getfixturevalue("vm_environment")
    with ExitStack() as stack:
        harness = Harness(stack, tmp_path_factory.mktemp("driver"), request.param)
        yield harness
        harness.engine.stop(KILLED)


def await_running(node, entry):
    node.run_until(lambda: entry.energy_uj and (entry.vm is None or entry.vm.state))


def request(node, entry, *actions):
    """Sends requests to pause or resume all at once, and returns their errors."""
    results = []
    for action in actions:
        node.engine.pauses.request(entry, action, results.append)
    node.run_until(lambda: len(results) == len(actions))
    return results


def test_driver_is_selected_for_its_workloads(node):
    node.driver.probe()
    assert node.engine.driver_of(node.spec("hello")) is node.driver


def test_prepare_identifies_workloads_by_content_on_any_thread(node):
    specs = [node.spec("hello"), node.spec("hello"), node.spec("spin")]
    with ThreadPoolExecutor(1) as pool:
        admitted = pool.submit(node.driver.prepare, specs, node.base).result()
    first, second, other = (admitted[spec.name].digest for spec in specs)
    assert first == second
    # All of these VMs have the same image.
    assert (first == other) == (node.driver.name == "vm")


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
        await_running(node, entry)
    for _ in range(requests):
        node.driver.stop(entry, KILLED)
    record = node.wait(entry)
    if requests == 2 and record.cause == "results_missing":  # A VM had no time to copy its files.
        assert "requested" in record.reason
        return
    assert (record.outcome, record.reason, record.exit_code) == ("killed", "requested", None)


def test_bid_that_changes_during_the_start_takes_effect(node):
    entry = node.start("spin", bid_ppm=1)
    entry.rebid(bid_ppm=3_000_000, urgency_millis=None)
    node.engine.send(entry, {"op": "bid", "pid": entry.pid, "bid_ppm": 3_000_000})
    node.run_until(lambda: entry.slot and entry.slot.pid == entry.pid)
    node.run_until(lambda: process_view(entry).state not in {"pending", "broke"})
    for _ in range(2):
        node.driver.stop(entry, KILLED)
    node.wait(entry)


def test_workload_that_exhausts_its_funds_is_bankrupt(node):
    assert node.wait(node.start("spin", funds_uj=200_000)).outcome == "bankrupt"


def test_stop_and_destroy_after_exit_change_nothing(node):
    node.wait(node.start("hello"))  # The first job opens descriptors that the driver keeps.
    descriptors = len(os.listdir("/proc/self/fd"))
    entry = node.start("hello")
    record = node.wait(entry)
    node.driver.destroy(entry)
    node.driver.stop(entry, KILLED)
    assert node.wait(node.start("hello")).outcome == "finished"
    assert process_record(entry) == record
    node.run_until(lambda: len(os.listdir("/proc/self/fd")) <= descriptors)


def test_only_movable_workloads_can_migrate_after_placement(node):
    entry = node.start("hello")
    has_started = entry in node.engine.processes.drain_started()
    assert has_started != node.driver.capabilities.movable
    node.wait(entry)


@pytest.mark.parametrize("node", SUSPENDABLE, indirect=True)
def test_suspended_workload_resumes_where_it_was(node, monkeypatch):
    monkeypatch.setitem(HOLD_TIMEOUTS_NS, "move", HANG_S * 10**9)
    entry = node.start("hello", command=("sh", "-c", "i=0; while :; do echo $((i += 1)); done"))
    node.run_until(lambda: node.stdout.get(entry.name))
    results = []
    node.driver.hold(entry, "move", results.append)
    node.run_until(lambda: results)
    assert results == [None]
    node.driver.release(entry)
    assert request(node, entry, "pause") == [None]
    assert entry.vm.state == "suspended"
    with monkeypatch.context() as patch:
        patch.setattr(node.driver, "_has_snapshot_capacity", lambda: pytest.fail("scans all VMs"))
        node.engine.end_epoch()
    assert request(node, entry, "resume") == [None]
    node.run_until(lambda: entry.vm.state == "running" and entry.vm.checkpoint is None)
    length = len(node.stdout[entry.name])
    node.run_until(lambda: len(node.stdout[entry.name]) > length)
    node.driver.stop(entry, KILLED)
    node.wait(entry)
    lines = node.stdout[entry.name].split(b"\n")[:-1]
    assert lines == [b"%d" % number for number in range(1, len(lines) + 1)]


@pytest.mark.parametrize(
    "node", ["process", "wasm", pytest.param("vm", marks=pytest.mark.slow)], indirect=True
)
def test_paused_workload_pays_only_rent_until_it_is_resumed_or_stopped(node):
    entry = node.start("spin")  # It is still starting.
    assert request(node, entry, "pause", "pause", "resume", "resume", "pause") == [None] * 5
    before = entry.slot
    node.run_until(lambda: entry.slot.rent > before.rent)
    assert (entry.is_paused, entry.slot.slices) == (True, before.slices)
    assert request(node, entry, "resume") == [None]
    assert not entry.is_paused
    node.run_until(lambda: entry.slot.slices > before.slices)
    assert request(node, entry, "pause") == [None]
    node.driver.stop(entry, KILLED)
    assert node.wait(entry).outcome == "killed"
    assert [error.code for error in request(node, entry, "pause", "resume")] == ["MX2002"] * 2


def test_cell_crash_loses_the_workload_and_the_driver_continues(node):
    entry = node.start("spin")
    await_running(node, entry)
    node.engine.cell_pool.send_signal(signal.SIGKILL)
    assert node.wait(entry).outcome == "lost"
    assert node.wait(node.start("hello")).outcome == "finished"


def test_engine_checks_capabilities_and_not_workload_types():
    """Beside callers and statuses, only the choice of a driver and a VM's records read these."""
    root = Path(maxwell.engine.__file__).parent
    readers = {
        f"{path.relative_to(root)}:{function.name}"
        for path in root.rglob("*.py")
        if path.relative_to(root).parts[0] not in {"drivers", "runner", "job_status.py"}
        for function in ast.walk(ast.parse(path.read_text()))
        if isinstance(function, ast.FunctionDef)
        for node in ast.walk(function)
        if isinstance(node, ast.Attribute)
        and isinstance(node.ctx, ast.Load)
        and node.attr in {"vm", "vms", "command", "module"}
    }
    assert readers == {
        "auction_engine.py:_open_command_drivers",
        "direct_engine.py:__init__",
        "core/driver.py:driver_name",
        "core/process_reports.py:_vm_record",
        "engine.py:log_admitted",
    }
