"""Tests that the controllers tell load steps from fan failures on a sensor with no known model."""

from __future__ import annotations

import math
import os
import sys
from pathlib import Path
from random import Random

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from maxwell.config import HeatConfig
from maxwell.energy import HostPaths
from maxwell.engine.subsystems.thermal import PPM, NodeHeat
from maxwell.heat import thermometer
from maxwell.heat.live_node_adapter import Freeze, ThermalController
from maxwell.heat.numeric import low_pass
from maxwell.heat.simulated_cpu import SimulatedCpu
from maxwell.lab.heat.replay import replay

pytestmark = pytest.mark.slow

IDLE_MW, FULL_MW = 40_000, 240_000
JOBS = 8


def load_step(rng: Random, end_c: float) -> list[tuple[int, int, int]]:
    """Returns a jump and a slow approach to `end_c`, with a random sensor and power meter."""
    rise_k = rng.uniform(5, end_c - 25)
    jump_k = rise_k * rng.choice([0, 1, rng.random(), rng.random()])
    fast_s, slow_s = 10 ** rng.uniform(-1.5, 0.7), 10 ** rng.uniform(0.8, 2)
    step_k, noise_k = rng.choice([0.125, 0.5, 1, 1, 2]), rng.choice([0, 0.2, 0.5])
    period_ms = rng.choice([100, 500, 1_000, 2_000, 5_000])
    start_s, lag_s = rng.choice([0, 3, 20, 65]), rng.uniform(-1, 2)
    idle_mw = rng.randint(2_000, 200_000)
    # The meter may miss some or all of the load, which then belongs to other programs.
    busy_mw = round(idle_mw * rng.choice([1, 1.05, rng.uniform(1.5, 15)]))
    samples: list[tuple[int, int, int]] = []
    for now_ms in range(0, 1_000 * (start_s + 90), period_ms):
        since_s = now_ms / 1_000 - start_s
        t_c = end_c + rng.uniform(-noise_k, noise_k)
        for size_k, tau_s in ((jump_k, fast_s), (rise_k - jump_k, slow_s)):
            t_c -= size_k * math.exp(-max(since_s, 0) / tau_s)
        t_mc = round(round(min(t_c, end_c) / step_k) * step_k * 1_000)
        samples.append((now_ms, t_mc, busy_mw if since_s >= lag_s else idle_mw))
    return samples


@pytest.mark.parametrize("count", [20, 1_000])
@pytest.mark.parametrize(("margin_k", "share_ppm"), [(10, PPM), (4, 230_000)])
def test_load_step_costs_no_more_than_its_final_temperature(
    count: int, margin_k: int, share_ppm: int
) -> None:
    for seed in range(count):
        rng = Random(seed)
        limit_c = rng.choice([84, 90, 98, 110])
        result = replay(load_step(rng, limit_c - margin_k), limit_mc=1_000 * limit_c)
        assert (result.alarm, result.cap_min_ppm, result.warnings) == ("", PPM, ()), seed
        assert result.share_min_ppm >= share_ppm, seed


class Node:
    """Both controllers of a cluster node, reading one sensor file."""

    def __init__(self, directory: Path, **options: int) -> None:
        self._file = directory / "temperature"
        self._file.write_text("0")
        self._t_mc = self.power_mw = self.frozen = 0
        config = HeatConfig(sensor=str(self._file), **options)
        self.local = NodeHeat(config, base_ppm=PPM, cap_mw=FULL_MW - IDLE_MW)
        self.cluster = ThermalController(
            Ed25519PrivateKey.from_private_bytes(bytes(32)), bytes(32), config,
            idle_mw=IDLE_MW, full_mw=FULL_MW, boot=1, power_mw=lambda: self.power_mw,
        )  # fmt: skip
        for job in range(JOBS):
            self.cluster.host(job, power_mw=20_000, value_ppm=PPM)

    def step(self, now_ms: int, t_mc: int, power_mw: int) -> None:
        if t_mc != self._t_mc:
            with self._file.open("r+") as file:  # Truncation would wait for the disk.
                file.write(f"{t_mc:6}")
        self._t_mc, self.power_mw = t_mc, power_mw
        self.local.epoch(now_ms, power_mw)
        self.frozen += sum(isinstance(each, Freeze) for each in self.cluster.turn(now_ms))


def test_load_step_does_not_evacuate_a_cluster_node(tmp_path: Path) -> None:
    for seed in range(10):
        node = Node(tmp_path)
        for sample in load_step(Random(seed), 84):
            node.step(*sample)
            assert node.cluster.state in ("ok", "warm"), seed


def run_plant(node: Node, peak_c: int, load: float, *, fails: bool) -> tuple[float | None, float]:
    """Fails the fan or starts the load after 60 s; returns the time to an alarm and the peak."""
    jobs_mw = load * (FULL_MW - IDLE_MW)
    power_mw = round(IDLE_MW + jobs_mw * fails)
    cpu = SimulatedCpu(inlet_c=25, peak_c=peak_c, full_w=FULL_MW / 1e3, start_w=power_mw / 1e3)
    alarm_s, hottest_c, t_mc = None, 0.0, 0
    for now_ms in range(0, 240_000, 100):
        if fails and now_ms == 60_000:
            cpu.fail_fan()
        hottest_c = max(hottest_c, cpu.advance(now_ms, power_mw / 1e3))
        if now_ms % 1_000 == 0:
            t_mc = 1_000 * round(cpu.t_c)
        node.step(now_ms, t_mc, power_mw)
        share = PPM / node.local.reserve_ppm * (1 - node.frozen / JOBS)
        power_mw = round(IDLE_MW + jobs_mw * share * (fails or now_ms >= 60_000))
        if alarm_s is None and node.cluster.state == "distress":
            alarm_s = now_ms / 1_000 - 60
        if node.frozen == JOBS:
            break
    return alarm_s, hottest_c


@pytest.mark.parametrize(("peak_c", "load"), [(65, 1), (80, 0.45), (80, 0.7), (80, 1), (100, 0.6)])
@pytest.mark.parametrize("trip_c", [0, 90], ids=["sensor's limit", "configured limit"])
def test_fan_failure_is_caught_below_the_limit(
    tmp_path: Path, peak_c: int, load: float, trip_c: int
) -> None:
    node = Node(tmp_path, trip_c=trip_c)
    alarm_s, hottest_c = run_plant(node, peak_c, load, fails=True)
    sys.stdout.write(f"peak {peak_c} °C, load {load}: {alarm_s} s, {hottest_c:.1f} °C\n")
    assert alarm_s is not None
    assert alarm_s > 0
    assert hottest_c < 90
    assert node.frozen == JOBS


def test_steady_rise_at_constant_power_raises_an_early_alarm() -> None:
    result = replay((1_000 * s, 1_000 * round(55 + 0.7 * s), FULL_MW) for s in range(30))
    assert result.alarm == "rising"


def test_weak_cooling_is_throttled_without_an_alarm(tmp_path: Path) -> None:
    alarm_s, hottest_c = run_plant(Node(tmp_path), 105, 1, fails=False)
    assert alarm_s is None
    assert hottest_c < 87


def test_log_only_decides_but_does_not_act(tmp_path: Path) -> None:
    node = Node(tmp_path, log_only=True)
    for now_ms in range(0, 20_000, 100):
        node.step(now_ms, 89_000, FULL_MW)
    view = node.local.view()
    assert (view.alarm, node.cluster.state) == ("hot", "asleep")
    assert max(view.proposed_share_ppm, view.proposed_cap_ppm) < PPM // 10
    assert (view.reserve_ppm, view.cap_ppm, node.frozen) == (PPM, PPM, 0)


def run_boosting_chip(rng: Random, trip_c: int = 0) -> tuple[set[str], float]:
    """Loads a healthy chip that boosts up to its own limit; returns alarms and the mean share."""
    limit_c, rise_k = rng.choice([90, 95]), rng.uniform(45, 90)
    die_share, die_s, sink_s = rng.uniform(0.3, 0.8), rng.uniform(0.2, 2), rng.uniform(15, 90)
    period_ms, busy_s = rng.choice([100, 1_000]), rng.choice([20, 45, 999, 999])
    die_k = sink_k = 0.0
    t_c, alarms, shares = 40, set[str](), list[float]()
    config = HeatConfig(sensor="auto", trip_c=trip_c)
    heat = NodeHeat(config, base_ppm=PPM, cap_mw=None, read=lambda: t_c)
    for now_ms in range(0, 330_000, 100):
        load = 0.0
        if (now_ms - 30_000) // (1_000 * busy_s) % 2 == 0:
            shares.append(load := PPM / heat.reserve_ppm)
        heating_k = min(load * rise_k, (limit_c - 40 - sink_k) / die_share)
        die_k = low_pass(die_k, heating_k * die_share, 0.1, die_s)
        sink_k = low_pass(sink_k, heating_k * (1 - die_share), 0.1, sink_s)
        if now_ms % period_ms == 0:
            t_c = round(40 + die_k + sink_k + rng.gauss(0, 0.3))
        heat.epoch(now_ms, round(IDLE_MW + load * (FULL_MW - IDLE_MW)))
        alarms.add(heat.alarm)
    return alarms - {""}, sum(shares) / len(shares)


@pytest.mark.parametrize("count", [5, 200])
def test_chip_that_boosts_to_its_limit_is_throttled_without_an_alarm(count: int) -> None:
    for seed in range(count):
        alarms, share = run_boosting_chip(Random(seed))
        assert not alarms, seed
        assert share > 0.4, seed
        assert run_boosting_chip(Random(seed), trip_c=90)[0] <= {"hot"}, seed


@pytest.mark.parametrize(("hot_s", "alarm"), [(12, ""), (30, "hot")])
def test_throttling_gets_time_to_contain_a_jump_to_the_limit(hot_s: int, alarm: str) -> None:
    trace = [(0, 59_000, IDLE_MW), (9_000, 100_000, FULL_MW)]
    result = replay([*trace, (9_000 + 1_000 * hot_s, 100_000, FULL_MW)], limit_mc=100_000)
    assert result.alarm == alarm
    assert result.share_min_ppm < PPM // 10


@pytest.mark.parametrize(("before_c", "after_c"), [(68, 79), (81, 85)])
def test_one_boosted_core_may_be_hotter_than_all_cores(before_c: int, after_c: int) -> None:
    after = [(1_000 * s, 1_000 * after_c + s % 2, FULL_MW // 3) for s in range(41, 100)]
    assert replay([(0, 1_000 * before_c, FULL_MW), *after]).alarm == ""


@pytest.mark.parametrize("is_busier", [False, True])
def test_load_from_other_programs_explains_a_rise(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_busier: bool
) -> None:
    monkeypatch.setattr(thermometer, "HOST", HostPaths(sysfs=tmp_path, procfs=tmp_path))
    node, ticks = Node(tmp_path), 0
    for second in range(36):
        ticks += (os.cpu_count() or 1) * (20 + 2 * second * is_busier)
        (tmp_path / "stat").write_text(f"cpu {ticks} 0 0 0 0 0 0 0\n")
        for tenth in range(10):
            node.step(1_000 * second + 100 * tenth, 55_000 + 700 * second, FULL_MW)
    assert node.local.alarm == ("" if is_busier else "rising")
    assert (node.cluster.state in ("ok", "warm")) == is_busier
