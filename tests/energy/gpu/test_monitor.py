"""The monitor, its worker and NVIDIA's binding against the test library."""

from __future__ import annotations

import select
import subprocess
import sys
import time
from pathlib import Path

import pytest

from maxwell.energy.gpu import inventory as inventory_module
from maxwell.energy.gpu.inventory import missing_requirement
from maxwell.energy.gpu.monitor import GpuMonitor, read_inventory
from support.nvml import FakeNvml, nvml

__all__ = ["nvml"]


def until(monitor, card, condition):
    reached = monitor.wait_for(lambda: condition(monitor.reading(card.uuid)), 120)
    assert reached, monitor.reading(card.uuid)
    return monitor.reading(card.uuid)


def watch(monitor, *cards):
    for card in cards:
        monitor.watch(card.uuid)
    for card in cards:
        until(monitor, card, lambda r: r.idle_mw is not None)


def test_energy_is_exact_across_a_reset_and_a_lost_card(nvml):
    card, other = nvml.cards
    other.draw(milliwatts=50_000)
    other.set(counter=False, pids=[7], limit_mw=700_000)
    with GpuMonitor() as monitor:
        watch(monitor, card, other)
        poller = select.poll()
        poller.register(monitor, select.POLLIN)
        monitor.drain()
        assert poller.poll(120_000)
        reading = monitor.reading(other.uuid)
        assert (reading.source, reading.idle_mw, reading.pids) == ("instant_power", 50_000, (7,))
        other.set(instant_power=False, pids=[], active_pid=1)
        subprocess.run(card.add_energy_command(millijoules=7), shell=True, check=True)
        exited_ns = time.monotonic_ns()
        assert until(monitor, card, lambda r: r.covers(exited_ns)).above_idle_uj == 7_000
        until(monitor, other, lambda r: r.source == "power_usage" and r.pids == (1,))
        card.reset_counter()
        until(monitor, card, lambda r: r.last_gap == "reset")
        card.set(lost=True)
        assert "is lost" in until(monitor, card, lambda r: r.gap == "lost").gap_message
        assert [c.uuid for c in monitor.inventory.usable] == [other.uuid]
        card.add_energy(millijoules=5)
        card.set(lost=False)
        assert until(monitor, card, lambda r: r.above_idle_uj > 7_000).above_idle_uj == 12_000


def test_a_hung_card_blinds_no_other_and_recovers_in_a_new_worker(nvml):
    card, other = nvml.cards
    with GpuMonitor(hung_ns=400_000_000) as monitor:
        watch(monitor, card, other)
        card.set(hung=True)
        until(monitor, card, lambda r: r.gap == "hung")
        card.add_energy(millijoules=3)
        other.add_energy(millijoules=4)
        until(monitor, other, lambda r: r.above_idle_uj == 4_000)
        card.set(hung=False)
        until(monitor, card, lambda r: r.above_idle_uj == 3_000 and not r.gap)
        assert monitor.wait_for(lambda: len(monitor.inventory.usable) == 2, 120)


def test_unusable_cards_are_named(nvml, monkeypatch):
    cards = FakeNvml(nvml.directory, 6).cards
    cards[1].set(mig=True)
    cards[2].set(mps_pids=[1])
    cards[3].set(uuid=None)
    cards[4].set(counter=False, instant_power=False, power_usage=False)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1,2,3,4")
    found = read_inventory()
    assert [card.unusable for card in found.cards] == [None, "mig", "mps", "lost", "unsupported"]
    assert "MIG" in found.problems[0]
    assert "MPS" in found.problems[1]
    (card,) = found.usable
    assert (card.uuid, card.minor, card.power_limit_mw) == (cards[0].uuid, 0, 300_000)
    for value, indices in {
        f"2, {card.uuid[:12]}": [2, 0],
        "1,-1,0": [1],
        "0,0": [0],
        "GPU-": [],
        "": [],
    }.items():
        assert [card.index for card in found.restricted_to(value).cards] == indices
    assert "MIG instances" in found.restricted_to("MIG-1").message


def test_optional_functions_may_be_missing(nvml):
    FakeNvml(nvml.directory, 1, minimal=True)
    assert len(read_inventory().usable) == 1


def test_a_missing_driver_extra_or_library_is_named(nvml, monkeypatch, tmp_path):
    nvml.set(status=9)
    assert "Driver Not Loaded" in read_inventory().message
    monkeypatch.setitem(sys.modules, "pynvml", None)
    assert "`gpu` extra" in read_inventory().message
    monkeypatch.setattr(inventory_module, "LIBRARY", "libabsent.so.1")
    vendor = tmp_path / "class/drm/card0/device/vendor"
    vendor.parent.mkdir(parents=True)
    vendor.write_text("0x1002\n")
    assert "AMD GPUs are not supported" in missing_requirement(tmp_path).message


@pytest.mark.slow
def test_a_hang_during_discovery_is_named(nvml):
    nvml.cards[0].set(hung=True)
    assert [card.unusable for card in read_inventory().cards] == ["hung", None]
    nvml.set(hung=True)
    assert read_inventory(200).absence == "hung"


def test_a_hung_worker_dies_with_its_parent(nvml):
    def loaded(pid):
        try:
            return "libnvidia-ml" in Path(f"/proc/{pid}/maps").read_text()
        except OSError:
            return False

    nvml.set(hung=True)
    program = (
        "from maxwell.energy.gpu.monitor import WorkerProcess\n"
        "worker = WorkerProcess(); print(worker._child.pid, flush=True); input()"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", program], **pipes) as parent:
        worker = int(parent.stdout.readline())
        while not loaded(worker):
            time.sleep(0.02)
        parent.kill()
    while loaded(worker):
        time.sleep(0.02)
