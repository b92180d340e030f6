"""Calibration is cached, bad results are replaced, and user overrides are not stored."""

import time
from types import SimpleNamespace

import msgspec
import pytest

from maxwell.config import NodeConfig
from maxwell.energy import CpuTimes, HostPaths, NodeMeter
from maxwell.energy.calibrate import Calibration, measure_idle_mw
from maxwell.energy.model import EnergyModel
from maxwell.engine.drivers.wasm import calibration
from support.energy.fakes import FakeClock, FakeMachine
from support.energy.simulated_cpu import SimulatedCpu

S = 10**9
HOUR, DAY = 3_600, 86_400


LOAD = [0.0]
"""The share of a core that other programs use on the simulated host."""


@pytest.fixture(autouse=True)
def fake_cpu(monkeypatch, tmp_path):
    monkeypatch.setenv("MAXWELL_CACHE_DIR", str(tmp_path / "cache"))
    LOAD[0] = 0.0
    fake_cpu = SimulatedCpu(FakeClock(), None, alpha=0, beta=0, idle_mw=0)

    class Host(HostPaths, frozen=True):
        def busy_ns(self):
            return round(fake_cpu.clock() * (1 + LOAD[0]))

    # A simulated calibration takes microseconds of real time, in which any jitter looks like load.
    monkeypatch.setattr(
        calibration, "time", SimpleNamespace(time=time.time, monotonic_ns=fake_cpu.clock)
    )
    monkeypatch.setattr(calibration, "own_cpu_ns", fake_cpu.clock)
    monkeypatch.setattr(calibration, "HostPaths", lambda: Host(sysfs=tmp_path, procfs=tmp_path))
    monkeypatch.setattr(calibration, "measure_kernel", fake_cpu.measure)
    return fake_cpu


def backdate_calibration(seconds):
    """Backdates the cached calibration."""
    old = calibration.load_measurement(
        calibration.KIND, calibration._cache_key(counters=True), Calibration
    )
    changed = msgspec.structs.replace(old, measured_s=old.measured_s - seconds)
    calibration.store_measurement(calibration.KIND, calibration._cache_key(counters=True), changed)


def test_calibration_is_cached_for_thirty_days(fake_cpu):
    first = calibration.energy_model()
    runs = len(fake_cpu.runs)
    assert runs > 0
    assert calibration.energy_model() == first
    backdate_calibration(29 * DAY)
    assert calibration.energy_model(cells=3).tariff == first.tariff
    assert len(fake_cpu.runs) == runs
    backdate_calibration(2 * DAY)
    calibration.energy_model()
    assert len(fake_cpu.runs) == 2 * runs
    calibration.recalibrate()
    assert len(fake_cpu.runs) == 3 * runs


def test_slow_reading_of_host_load_is_not_a_disturbance(fake_cpu, monkeypatch, tmp_path):
    delays_ns = iter([S, 0])

    class SlowHost(HostPaths, frozen=True):
        def busy_ns(self):
            busy_ns = fake_cpu.clock()
            fake_cpu.clock.advance(next(delays_ns))
            return busy_ns

    monkeypatch.setattr(calibration, "HostPaths", lambda: SlowHost(sysfs=tmp_path, procfs=tmp_path))
    assert not calibration.calibration().disturbed


def test_recalibration_works_with_read_only_cache(fake_cpu, monkeypatch):
    calibration.calibration()
    backdate_calibration(HOUR)
    runs = len(fake_cpu.runs)
    monkeypatch.setattr(calibration, "clear_measurements", lambda kind: None)
    monkeypatch.setattr(calibration, "store_measurement", lambda kind, key, record: None)
    found = calibration.recalibrate()
    assert len(fake_cpu.runs) == 2 * runs
    assert not calibration.is_cached(found)


def test_power_overrides_are_not_cached(fake_cpu):
    overridden = calibration.energy_model(NodeConfig(core_power_mw=8_000, idle_power_mw=77))
    assert (overridden.core_power_mw, overridden.idle_power_mw) == (8_000, 77)
    default = calibration.energy_model()
    assert (default.core_power_mw, default.idle_power_mw) == (5_000, 1_000)


def test_deterministic_mode_skips_calibration_and_cache(fake_cpu):
    config = NodeConfig(deterministic=True)
    before = calibration.energy_model(config)
    assert fake_cpu.runs == []
    calibration.energy_model()
    assert calibration.energy_model(config) == before == EnergyModel.deterministic()


def test_calibration_under_load_is_repeated(fake_cpu):
    LOAD[0] = 0.5
    first = calibration.calibration()
    assert first.disturbed
    runs = len(fake_cpu.runs)
    assert calibration.calibration() == first
    backdate_calibration(2 * HOUR)
    # Still under load: consistent results are retained, so caches keyed by tariff stay valid.
    assert calibration.calibration().switch_ns == first.switch_ns
    assert len(fake_cpu.runs) == 2 * runs
    LOAD[0] = 0.0
    backdate_calibration(2 * HOUR)
    assert not calibration.calibration().disturbed
    backdate_calibration(2 * HOUR)
    calibration.calibration()
    assert len(fake_cpu.runs) == 3 * runs


def test_corrupt_cached_calibration_is_replaced(fake_cpu):
    calibration.energy_model()
    model = EnergyModel.modelled()
    calibration.store_measurement(
        calibration.KIND,
        calibration._cache_key(counters=True),
        {"switch_ns": 1, "picoseconds_per_fuel": 1, "fitted": {**msgspec.to_builtins(model),
         "core_power_mw": -1}},
    )  # fmt: skip
    assert calibration.energy_model().core_power_mw == 5_000


def fitted_model(idle_mw):
    model = EnergyModel.modelled(5_000, idle_mw)
    return msgspec.structs.replace(model, provenance="silicon", source="fitted")


def test_cached_idle_power_only_decreases():
    found = Calibration(switch_ns=1, picoseconds_per_fuel=20, fitted=fitted_model(70_000))
    found = msgspec.structs.replace(found, measured_s=int(time.time()))
    calibration.store_measurement(calibration.KIND, calibration._cache_key(counters=True), found)
    calibration.lower_cached_idle(10_000)
    calibration.lower_cached_idle(40_000)
    assert calibration.energy_model().idle_power_mw == 10_000
    assert calibration.energy_model(NodeConfig(idle_power_mw=3)).idle_power_mw == 3
    assert calibration.energy_model().idle_power_mw == 10_000


def test_idle_power_is_minimum_of_samples(tmp_path):
    machine, clock = FakeMachine(tmp_path), FakeClock()
    machine.zone("intel-rapl:0", "package-0", 0)
    watts = iter([70, 70, 12, 10, 35, 70])

    def pause(ns):
        clock.advance(ns)
        machine.add("intel-rapl:0", next(watts) * ns // 1_000)

    assert measure_idle_mw(host=machine.host, clock_ns=clock, pause_ns=pause) == 10_000
    assert measure_idle_mw(host=HostPaths(sysfs=tmp_path / "none"), clock_ns=clock) is None


def test_idle_power_estimate_drops_when_load_ends(tmp_path):
    machine, clock = FakeMachine(tmp_path), FakeClock()
    machine.zone("intel-rapl:0", "package-0", 50_000_000)
    busy = [0]
    meter = NodeMeter(
        fitted_model(70_000),
        clock,
        lambda: CpuTimes(cells_ns=busy[0]),
        machine.host,
        learns_idle=True,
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
