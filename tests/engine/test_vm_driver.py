"""VMs pay, die, pause on disk and resume, on real QEMU under emulation."""

import os
import shutil
import threading
from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from maxwell.engine.core import job_funds
from maxwell.engine.core.exit_facts import decision_for
from maxwell.engine.core.process_reports import process_record, process_view
from maxwell.engine.drivers.vm import driver as vm_driver
from maxwell.engine.drivers.vm import overrun, suspension
from maxwell.engine.drivers.vm.state_machine import VmMonitor
from maxwell.engine.drivers.vm.suspension import PAUSE_DELAY_NS
from maxwell.records.exit_status import ExitStatus
from maxwell.runtimes.vm.disk.recovery import recover
from maxwell.runtimes.vm.kept_disks import kept_disks
from support.engine.driver_harness import Harness
from support.exit_causes import KILLED
from support.fleets import run
from support.program import HANG_S
from support.vm_directory import copy_images

pytestmark = [pytest.mark.slow, pytest.mark.native, pytest.mark.usefixtures("vm_environment")]

J = 1_000_000
COUNT = "i=0; while :; do j=0; while [ $((j += 1)) -lt 100 ]; do :; done; echo $((i += 1)); done"
SAVE = "trap 'echo saved > result; exit' TERM; "
PAUSES_SOON = {"funds_uj": 1_000 * J, "pause_reserve_uj": 980 * J, "on_broke": "pause"}
"""The reserve can pay for a start and a snapshot on a processor of any speed."""


@pytest.fixture(scope="module")
def node(tmp_path_factory, vm_environment):
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr(VmMonitor, "grace_ns", int(HANG_S * 10**9))
        harness = Harness(stack, tmp_path_factory.mktemp("vm"), "vm")
        yield harness
        harness.engine.stop(KILLED)


def start(node, script, folder, **settings):
    defaults = {"command": ("sh", "-c", script), "folder": folder, "bid_ppm": None}
    return node.start("hello", **defaults | settings)


def start_suspended(node, folder, **settings):
    entry = start(node, SAVE + COUNT, folder, **PAUSES_SOON | settings)
    node.run_until(lambda: entry.exit_status or entry.vm.state == "suspended")
    assert entry.exit_status is None, entry.exit_status
    return entry


def fund(node, entry, credits):
    node.engine.economy.ledger.lease(entry.pid, "a", credits)
    node.engine.fund(entry, credits)


def run_for(node, ns):
    until_ns = node.engine.clock.elapsed_ns + ns
    node.run_until(lambda: node.engine.clock.elapsed_ns > until_ns)


def numbers(node, entry):
    return [int(line) for line in node.stdout.get(entry.name, b"").split(b"\n")[:-1]]


def hold(node, entry):
    results = []
    node.driver.hold(entry, "move", results.append)
    node.run_until(lambda: results)
    return results[0]


def test_bankrupt_vm_is_warned_and_pays_rent_and_tax(node, tmp_path, monkeypatch):
    entry = start(node, SAVE + COUNT, tmp_path)
    node.run_until(lambda: numbers(node, entry))
    monkeypatch.setattr(job_funds, "SHUTDOWN_DIVISOR", 1)  # Only the reserve is left.
    record = node.wait(entry)
    assert record.outcome == "bankrupt"
    assert "reserved for shutdown" in record.reason
    assert (tmp_path / "result").read_text() == "saved\n"
    assert record.rent_credits > 0
    assert record.tax_credits > 0
    assert record.memory_bytes_max > 32 << 20


def test_broke_vm_waits_on_disk_and_resumes_when_funded(node, tmp_path):
    entry = start_suspended(node, tmp_path)
    checkpoint = entry.vm.checkpoint
    node.run_until(lambda: entry.slot.memory_bytes < 8 << 20 and process_view(entry).paused)
    count = len(numbers(node, entry))
    fund(node, entry, J // 10)
    run_for(node, PAUSE_DELAY_NS)
    assert (entry.vm.state, entry.vm.checkpoint) == ("suspended", checkpoint)
    fund(node, entry, 1_000 * J)
    node.run_until(lambda: len(numbers(node, entry)) > count + 5)
    assert not checkpoint.exists()
    node.driver.stop(entry, KILLED)
    node.wait(entry, added_credits=1_000 * J + J // 10)
    assert numbers(node, entry) == list(range(1, len(numbers(node, entry)) + 1))


def test_pause_reserve_covers_the_file_sync_before_the_snapshot(node, tmp_path):
    entry = start(node, COUNT, tmp_path, funds_uj=1_000 * J, on_broke="pause")
    node.run_until(lambda: len(numbers(node, entry)) > 5)
    reserve_credits = entry.funds.pause_reserve_credits
    node.driver.stop(entry, KILLED)
    node.wait(entry)
    # A tenth of the funds is for rent. Suspending this VM has taken 0.93 s of a 5 W core.
    assert reserve_credits >= 100 * J + 5 * J * 93 // 100


@pytest.mark.parametrize("outcome", ["killed", "deadline", "bankrupt"])
def test_suspended_vm_can_end_and_leaves_no_checkpoint(node, tmp_path, outcome):
    entry = start_suspended(node, tmp_path)
    checkpoint = entry.vm.checkpoint
    if outcome == "killed":
        node.driver.stop(entry, KILLED)
    elif outcome == "deadline":
        node.driver._vms[entry.pid].tree.deadline_ns = 0
    else:
        with pytest.MonkeyPatch.context() as patch:  # Let the rent use up the reserve at once.
            patch.setattr(node.driver, "_schedule", lambda *_: None)
            node.engine.send(entry, {"op": "weigh", "pid": entry.pid, "bytes": 1 << 40})
            node.wait(entry)
    assert node.wait(entry).outcome == outcome
    assert not checkpoint.exists()


def test_vm_pauses_in_memory_if_its_checkpoint_cannot_be_written(node, tmp_path, monkeypatch):
    monkeypatch.setattr(node.driver, "_checkpoints", lambda: tmp_path / "file/checkpoints")
    (tmp_path / "file").touch()
    entry = start(node, COUNT, tmp_path, **PAUSES_SOON)
    node.run_until(lambda: entry.warnings and process_view(entry).paused)
    assert "paused in memory" in entry.warnings[0]
    assert (entry.vm.state, entry.vm.checkpoint) == ("running", None)
    count = len(numbers(node, entry))
    fund(node, entry, 100 * J)
    node.run_until(lambda: len(numbers(node, entry)) > count + 5)
    node.driver.stop(entry, KILLED)
    assert node.wait(entry, added_credits=100 * J).outcome == "killed"


@pytest.mark.parametrize("obstacle", ["low bid", "rival", "heat"])
def test_vm_without_cpu_time_can_be_held_and_never_runs_again(node, tmp_path, obstacle):
    entry = start(node, SAVE + COUNT, tmp_path, bid_ppm=1_000_000)
    node.run_until(lambda: numbers(node, entry))
    rival = None
    if obstacle == "low bid":
        entry.rebid(bid_ppm=1, urgency_millis=None)
        node.engine.send(entry, {"op": "bid", "pid": entry.pid, "bid_ppm": 1})
    elif obstacle == "heat":
        entry.bid.thermal_quota_ppm = 250_000
        node.engine.broadcast({"op": "thermal_price", "ppm": 4_000_000})
    else:
        node.engine.economy.common_account = "a"
        spec = replace(node.spec("spin", bid_ppm=20_000_000), vm=False, confine=False)
        rival = node.engine.add(spec, node.engine.prepare([spec], node.base)[spec.name])
        node.run_until(lambda: rival.energy_uj)
    try:
        assert hold(node, entry) is None
    finally:
        node.engine.economy.common_account = ""
        node.engine.broadcast({"op": "thermal_price", "ppm": 0})
        if rival is not None:
            node.engine.driver_of(rival.config).stop(rival, KILLED)
    checkpoint = entry.vm.checkpoint
    assert (checkpoint / "manifest.json").exists()
    node.driver.stop(entry, ExitStatus("killed", "migrated", "moved"))
    assert node.wait(entry).cause == "migrated"
    assert not checkpoint.exists()
    assert not (tmp_path / "result").exists()


def test_shutdown_keeps_the_checkpoint_of_a_vm_that_is_being_moved(node, tmp_path):
    entry = start(node, COUNT, tmp_path)
    node.run_until(lambda: numbers(node, entry))
    assert hold(node, entry) is None
    checkpoint = entry.vm.checkpoint
    node.driver.preserve(entry)
    assert node.wait(entry).cause == "node_shutdown"
    assert entry.vm.is_preserved
    assert (checkpoint / "manifest.json").exists()
    shutil.rmtree(checkpoint)


def test_deadline_lets_the_guest_copy_its_files_back(node, tmp_path):
    entry = start(node, SAVE + COUNT, tmp_path, deadline_ns=1_000 * 10**9)
    node.run_until(lambda: numbers(node, entry))
    node.driver._vms[entry.pid].tree.deadline_ns = 0
    assert node.wait(entry).outcome == "deadline"
    assert (tmp_path / "result").exists()


def test_end_of_a_fleet_run_lets_the_guest_copy_its_files_back(tmp_path):
    process = {"name": "vm", "vm": True, "command": ["sh", "-c", SAVE + "sleep 1000 & wait"]}
    process |= {"funds": "100 J", "folder": str(tmp_path)}
    report = run([process], budget="200 J", duration="15 s", deterministic=False).report
    assert report.processes["vm"].outcome == "deadline"
    assert (tmp_path / "result").exists()


def test_memory_limit_is_enforced_in_the_guest(node, tmp_path):
    script = "exec python3 -c 'bytearray(b\"x\") * (200 << 20)'"
    record = node.wait(start(node, script, tmp_path, memory_max_bytes=64 << 20))
    assert record.outcome == "out_of_memory"


@pytest.mark.skipif(len(os.sched_getaffinity(0)) < 2, reason="needs two cores")
def test_vm_with_two_cores_has_two_processors_and_can_pause(tmp_path):
    script = f"grep -c ^processor /proc/cpuinfo; {COUNT}"
    with ExitStack() as stack:
        node = Harness(stack, tmp_path, "vm", cells=2)
        entry = start(node, script, tmp_path, cores=2, **PAUSES_SOON)
        node.run_until(lambda: entry.exit_status or entry.vm.state == "suspended")
        assert entry.exit_status is None
        count = len(numbers(node, entry))
        fund(node, entry, 100 * J)
        node.run_until(lambda: len(numbers(node, entry)) > count + 5)
        node.engine.stop(KILLED)
    assert numbers(node, entry)[0] == 2


def test_vm_starts_after_its_template_is_removed(node, tmp_path, vm_environment, monkeypatch):
    store, folder = tmp_path / "store", tmp_path / "work"
    copy_images(vm_environment, store)
    folder.mkdir()
    monkeypatch.setenv("MAXWELL_VM_DIR", str(store))
    spec = node.spec("hello", folder=folder, bid_ppm=None)
    admitted = node.driver.prepare([spec], node.base)[spec.name]
    shutil.rmtree(store / "templates")
    entry = node.engine.add(spec, admitted)
    assert node.wait(entry).outcome == "finished"


def test_slow_preparation_blocks_neither_the_engine_nor_a_kill(node, monkeypatch):
    spec = node.spec("hello", deadline_ns=1)
    admitted = node.driver.prepare([spec], node.base)[spec.name]
    done = threading.Event()
    monkeypatch.setattr(vm_driver, "prepare_machine", lambda *_, **__: done.wait())
    entry = node.engine.add(spec, admitted)
    run_for(node, 200_000_000)
    assert entry.is_alive
    node.driver.stop(entry, KILLED)
    done.set()
    record = node.wait(entry)
    assert (record.outcome, record.paid_credits) == ("killed", 0)


def start_and_ruin(node, folder, count, **settings):
    """Starts a VM that writes files and ignores SIGTERM, then lets rent take its whole balance."""
    script = f"trap '' TERM; for i in $(seq {count}); do echo $i > $i; done; sync; {COUNT}"
    entry = start(node, script, folder, **settings)
    node.run_until(lambda: numbers(node, entry))
    weigh = {"op": "weigh", "pid": entry.pid}

    def is_ruined():
        for size in (1 << 60, 150 << 20):
            node.engine.send(entry, weigh | {"bytes": size})
        return entry.slot.rent_unpaid

    node.run_until(is_ruined)
    node.run_until(lambda: entry.exit_status)
    return entry


def test_vm_without_funds_copies_its_files_back_as_an_overrun(node, tmp_path):
    record = node.wait(start_and_ruin(node, tmp_path, 200))
    assert (record.outcome, len(os.listdir(tmp_path))) == ("bankrupt", 200)
    assert record.uncollected_uj > 0
    assert all(disk.owner.directory != str(tmp_path) for disk in kept_disks())


def test_overrun_is_limited_and_the_rest_is_recoverable(node, tmp_path, monkeypatch):
    monkeypatch.setattr(overrun, "OVERRUN_CPU_S_MAX", 0)
    entry = start_and_ruin(node, tmp_path, 3_000, restart="lost")
    record = node.wait(entry)
    assert (record.cause, decision_for(entry)) == ("results_missing", "end")
    assert "overrun limit" in record.reason
    (disk,) = (disk for disk in kept_disks() if disk.path.name in record.reason)
    assert not recover(disk.path).failure
    disk.remove()
    assert len(os.listdir(tmp_path)) == 3_000


def test_tenant_pays_for_the_copy_from_its_account(node, tmp_path):
    record = process_record(start_and_ruin(node, tmp_path, 1_000, is_tenant=True))
    assert (record.outcome, len(os.listdir(tmp_path))) == ("bankrupt", 1_000)
    assert record.paid_credits - 1_000 * J > record.uncollected_uj


def test_snapshot_that_exceeds_its_estimate_is_an_overrun(node, tmp_path, monkeypatch):
    monkeypatch.setattr(suspension, "sync_credits", lambda *_: 0)
    script = f"for i in $(seq 5000); do echo $i > $i; done; {COUNT}"
    entry = start(
        node, script, tmp_path, funds_uj=100 * J, pause_reserve_uj=8 * J, on_broke="pause"
    )
    node.run_until(lambda: entry.exit_status or entry.vm.state == "suspended")
    assert entry.exit_status is None
    node.driver.stop(entry, KILLED)
    assert node.wait(entry).outcome == "killed"


def test_outbid_vm_copies_its_files_back_when_killed(node, tmp_path, monkeypatch):
    monkeypatch.setattr(VmMonitor, "grace_ns", 0)
    monkeypatch.setattr(node.engine.economy, "common_account", "a")
    entry = start(node, f"touch result; {COUNT}", tmp_path, bid_ppm=1_000_000)
    node.run_until(lambda: numbers(node, entry))
    spec = replace(node.spec("spin", funds_uj=100_000 * J), vm=False, confine=False)
    rival = node.engine.add(spec, node.engine.prepare([spec], node.base)[spec.name])
    try:
        node.run_until(lambda: rival.energy_uj)
        node.driver.stop(entry, KILLED)
        assert node.wait(entry).outcome == "killed"
    finally:
        node.engine.driver_of(spec).stop(rival, KILLED)
        node.run_until(lambda: rival.exit_status)
    assert (tmp_path / "result").exists()


@pytest.mark.parametrize(("kills", "outcome"), [(1, "killed"), (2, "lost")])
def test_kill_before_a_restore_loses_no_files_silently(node, tmp_path, kills, outcome):
    first = start(node, SAVE + COUNT, tmp_path)
    node.run_until(lambda: numbers(node, first))
    node.driver.preserve(first)
    node.wait(first)
    entry = node.engine.add(replace(first.config, name=f"next{kills}"), first.admitted)
    entry.vm.checkpoint = first.vm.checkpoint
    node.engine.placement.place(entry)
    for _ in range(kills):
        node.driver.stop(entry, KILLED)
    assert (node.wait(entry).outcome, (tmp_path / "result").exists()) == (outcome, kills == 1)


def test_kill_during_a_move_keeps_the_disk(node, tmp_path):
    entry = start(node, f"touch result; sync; {COUNT}", tmp_path)
    node.run_until(lambda: numbers(node, entry))
    assert hold(node, entry) is None
    node.driver.stop(entry, KILLED)
    reason = node.wait(entry).reason
    (disk,) = (disk for disk in kept_disks() if disk.path.name in reason)
    (target := tmp_path / "recovered").mkdir()
    assert not recover(disk.path, target=str(target)).failure
    disk.remove()
    assert (target / "result").exists()
