"""Calibration is cached, bad results are replaced, and user overrides are not stored."""

import time
from types import SimpleNamespace

import msgspec
import pytest

from energy.fakes import Clock, Machine
from energy.test_calibrate import Plant
from maxwell.config import NodeConfig
from maxwell.energy import CpuTimes, HostPaths, NodeMeter
from maxwell.energy.calibrate import Calibration, measure_idle_mw
from maxwell.energy.model import EnergyModel
from maxwell.engine.drivers.wasm import calibration as kept

S = 10**9
HOUR, DAY = 3_600, 86_400


LOAD = [0.0]
"""The share of a core that other programs use on the simulated host."""


@pytest.fixture(autouse=True)
def plant(monkeypatch, tmp_path):
    monkeypatch.setenv("MAXWELL_CACHE_DIR", str(tmp_path / "cache"))
    LOAD[0] = 0.0
    plant = Plant(Clock(), None, alpha=0, beta=0, idle_mw=0)

    class Host(HostPaths, frozen=True):
        def busy_ns(self):
            return round(plant.clock() * (1 + LOAD[0]))

    # A simulated calibration takes microseconds of real time, in which any jitter looks like load.
    monkeypatch.setattr(kept, "time", SimpleNamespace(time=time.time, monotonic_ns=plant.clock))
    monkeypatch.setattr(kept, "_own_ns", plant.clock)
    monkeypatch.setattr(kept, "HostPaths", lambda: Host(sysfs=tmp_path, procfs=tmp_path))
    monkeypatch.setattr(kept, "measure_kernel", plant.measure)
    return plant


def age(seconds):
    """Backdates the cached calibration."""
    old = kept.load_measurement(kept.KIND, kept._key(counters=True), Calibration)
    changed = msgspec.structs.replace(old, measured_s=old.measured_s - seconds)
    kept.store_measurement(kept.KIND, kept._key(counters=True), changed)


def test_a_machine_is_measured_once(plant):
    first = kept.energy_model()
    runs = len(plant.runs)
    assert runs > 0
    assert kept.energy_model() == first
    age(29 * DAY)
    assert kept.energy_model(cells=3).tariff == first.tariff
    assert len(plant.runs) == runs
    age(2 * DAY)
    kept.energy_model()
    assert len(plant.runs) == 2 * runs
    kept.recalibrate()
    assert len(plant.runs) == 3 * runs


def test_slow_reading_of_host_load_is_not_a_disturbance(plant, monkeypatch, tmp_path):
    delays_ns = iter([S, 0])

    class SlowHost(HostPaths, frozen=True):
        def busy_ns(self):
            busy_ns = plant.clock()
            plant.clock.advance(next(delays_ns))
            return busy_ns

    monkeypatch.setattr(kept, "HostPaths", lambda: SlowHost(sysfs=tmp_path, procfs=tmp_path))
    assert not kept.calibration().disturbed


def test_a_cache_that_nobody_may_change_keeps_nobody_from_measuring(plant, monkeypatch):
    kept.calibration()
    age(HOUR)
    runs = len(plant.runs)
    monkeypatch.setattr(kept, "clear_measurements", lambda kind: None)
    monkeypatch.setattr(kept, "store_measurement", lambda kind, key, record: None)
    found = kept.recalibrate()
    assert len(plant.runs) == 2 * runs
    assert not kept.is_cached(found)


def test_what_is_given_is_not_kept(plant):
    given = kept.energy_model(NodeConfig(core_power_mw=8_000, idle_power_mw=77))
    assert (given.core_power_mw, given.idle_power_mw) == (8_000, 77)
    own = kept.energy_model()
    assert (own.core_power_mw, own.idle_power_mw) == (5_000, 1_000)


def test_deterministic_runs_neither_measure_nor_read(plant):
    config = NodeConfig(deterministic=True)
    before = kept.energy_model(config)
    assert plant.runs == []
    kept.energy_model()
    assert kept.energy_model(config) == before == EnergyModel.deterministic()


def test_what_was_measured_beside_others_is_looked_at_again(plant):
    LOAD[0] = 0.5
    first = kept.calibration()
    assert first.disturbed
    runs = len(plant.runs)
    assert kept.calibration() == first
    age(2 * HOUR)
    # Still under load: consistent results are retained, so caches keyed by tariff stay valid.
    assert kept.calibration().switch_ns == first.switch_ns
    assert len(plant.runs) == 2 * runs
    LOAD[0] = 0.0
    age(2 * HOUR)
    assert not kept.calibration().disturbed
    age(2 * HOUR)
    kept.calibration()
    assert len(plant.runs) == 3 * runs


def test_a_damaged_calibration_is_measured_again(plant):
    kept.energy_model()
    absurd = EnergyModel.modelled()
    kept.store_measurement(
        kept.KIND,
        kept._key(counters=True),
        {"switch_ns": 1, "picoseconds_per_fuel": 1, "fitted": {**msgspec.to_builtins(absurd),
         "core_power_mw": -1}},
    )  # fmt: skip
    assert kept.energy_model().core_power_mw == 5_000


def silicon(idle_mw):
    model = EnergyModel.modelled(5_000, idle_mw)
    return msgspec.structs.replace(model, provenance="silicon", source="fitted")


def test_a_run_lowers_the_idle_power_that_is_kept():
    found = Calibration(switch_ns=1, picoseconds_per_fuel=20, fitted=silicon(70_000))
    found = msgspec.structs.replace(found, measured_s=int(time.time()))
    kept.store_measurement(kept.KIND, kept._key(counters=True), found)
    kept.keep_idle(10_000)
    kept.keep_idle(40_000)
    assert kept.energy_model().idle_power_mw == 10_000
    assert kept.energy_model(NodeConfig(idle_power_mw=3)).idle_power_mw == 3
    assert kept.energy_model().idle_power_mw == 10_000


def test_idle_power_is_the_least_of_several_pauses(tmp_path):
    machine, clock = Machine(tmp_path), Clock()
    machine.zone("intel-rapl:0", "package-0", 0)
    watts = iter([70, 70, 12, 10, 35, 70])

    def pause(ns):
        clock.advance(ns)
        machine.add("intel-rapl:0", next(watts) * ns // 1_000)

    assert measure_idle_mw(host=machine.host, clock_ns=clock, pause_ns=pause) == 10_000
    assert measure_idle_mw(host=HostPaths(sysfs=tmp_path / "none"), clock_ns=clock) is None


def test_idle_power_falls_when_the_load_has_gone(tmp_path):
    machine, clock = Machine(tmp_path), Clock()
    machine.zone("intel-rapl:0", "package-0", 50_000_000)
    busy = [0]
    meter = NodeMeter(
        silicon(70_000), clock, lambda: CpuTimes(cells_ns=busy[0]), machine.host, learns_idle=True
    )

    def epochs(count, watts, cpu=0):
        for _ in range(count):
            clock.advance(S // 10)
            busy[0] += cpu
            machine.add("intel-rapl:0", watts * 100_000)
            reading = meter.read()
        return reading

    epochs(10, 70)
    assert meter.idle_power_mw == 70_000
    # The node's own work is subtracted from idle power, except for the model's uncertainty.
    epochs(10, 15, cpu=S // 10)
    assert meter.idle_power_mw == 12_000
    before = epochs(10, 10).idle_uj
    assert meter.idle_power_mw == 10_000
    assert epochs(10, 70).idle_uj - before == 10_000_000
    assert meter.idle_power_mw == 10_000
