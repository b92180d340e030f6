"""Tests calibration against a simulated CPU with known energy coefficients.

The simulation advances a fake clock and adds each benchmark kernel's energy to a fake powercap
tree.
"""

from __future__ import annotations

from fractions import Fraction
from typing import TYPE_CHECKING

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from maxwell.energy import HostPaths
from maxwell.energy.calibrate import KERNELS, Measurement, measure_machine
from maxwell.energy.nnls import nnls
from maxwell.errors import EnergyError
from support.energy.fakes import FakeClock, FakeMachine

if TYPE_CHECKING:
    from pathlib import Path
from support.energy.simulated_cpu import KERNEL_PROFILES, SimulatedCpu

NO_SENSORS = HostPaths(sysfs=HostPaths().sysfs / "nowhere")


def test_without_a_sensor_only_speeds_are_measured() -> None:
    cpu = SimulatedCpu(FakeClock(), None, alpha=0, beta=0, idle_mw=0)
    model = measure_machine(cpu.measure, host=NO_SENSORS, clock_ns=cpu.clock).model(cells=2)
    assert (model.alpha_pj_per_fuel, model.beta_pj_per_ns) == (0, 5_000)
    assert (model.core_power_mw, model.idle_power_mw) == (5_000, 2_000)
    assert model.picoseconds_per_fuel == 95  # the median of spin, sieve and leech
    assert model.switch_pj == 5_000 * (90 * 1_000 // 500)
    assert (model.provenance, model.relative_interval_ppm) == ("modelled", 400_000)
    assert cpu.clock.now_ns < 100_000_000
    assert {kernel for kernel, _ in cpu.runs} == {*KERNELS, "switch"}


def test_counters_separate_fuel_and_time_coefficients(tmp_path: Path) -> None:
    machine, clock = FakeMachine(tmp_path), FakeClock()
    machine.zone("intel-rapl:0", "package-0", 0)
    cpu = SimulatedCpu(clock, machine, alpha=150, beta=3_000, idle_mw=8_000)
    model = measure_machine(
        cpu.measure, host=machine.host, clock_ns=clock, pause_ns=cpu.pause
    ).model()
    assert model.provenance == "silicon"
    assert "RAPL (package-0)" in model.source
    assert abs(model.alpha_pj_per_fuel - 150) <= 2
    assert abs(model.beta_pj_per_ns - 3_000) <= 15
    assert model.idle_power_mw == 8_000
    assert 3_500 < model.core_power_mw < 5_500
    assert model.relative_interval_ppm >= 200_000
    assert model.alpha_deterministic_pj_per_fuel == model.core_power_mw * 20 // 1_000
    assert cpu.clock.now_ns < 500_000_000


def test_guest_startup_is_excluded_from_fuel_speed() -> None:
    cpu = SimulatedCpu(FakeClock(), None, alpha=0, beta=0, idle_mw=0)
    cpu.start_ns = 300_000
    model = measure_machine(cpu.measure, host=NO_SENSORS, clock_ns=cpu.clock).model()
    assert model.picoseconds_per_fuel == 95


def test_speed_is_measured_for_kernels_that_exit_early() -> None:
    cpu = SimulatedCpu(FakeClock(), None, alpha=0, beta=0, idle_mw=0)
    model = measure_machine(
        lambda kernel, fuel: cpu.measure(kernel, min(fuel, 1_000_000)),
        host=NO_SENSORS,
        clock_ns=cpu.clock,
    ).model()
    assert model.picoseconds_per_fuel == 95


def test_explicit_power_values_replace_the_fit(tmp_path: Path) -> None:
    machine, clock = FakeMachine(tmp_path), FakeClock()
    machine.zone("intel-rapl:0", "package-0", 0)
    cpu = SimulatedCpu(clock, machine, alpha=150, beta=3_000, idle_mw=8_000)
    model = measure_machine(
        cpu.measure, host=machine.host, clock_ns=clock, pause_ns=cpu.pause
    ).model(4_000, 900)
    assert (model.beta_pj_per_ns, model.idle_power_mw) == (4_000, 900)
    assert model.provenance == "modelled"


def test_stuck_counter_falls_back_to_model(tmp_path: Path) -> None:
    machine, clock = FakeMachine(tmp_path), FakeClock()
    machine.zone("intel-rapl:0", "package-0", 0)
    cpu = SimulatedCpu(clock, None, alpha=0, beta=0, idle_mw=0)
    model = measure_machine(
        cpu.measure, host=machine.host, clock_ns=clock, pause_ns=clock.advance
    ).model()
    assert model.provenance == "modelled"


@pytest.mark.parametrize("bad", [{"fuel": 0}, {"cpu_ns": 0}, {"wall_ns": 0}, {"calls": -1}])
def test_invalid_kernel_measurement_is_rejected(bad: dict[str, int]) -> None:
    def measure(_kernel: str, fuel_limit: int, /) -> Measurement:
        figures = {"fuel": fuel_limit, "wall_ns": 1_000, "cpu_ns": 1_000, **bad}
        return Measurement(**figures)

    with pytest.raises(EnergyError) as caught:
        measure_machine(measure, host=NO_SENSORS)
    assert caught.value.code == "MX1401"


def test_least_squares_on_modelled_energy_finds_core_power_alone() -> None:
    """Fitting E = 5 W x CPU time yields only the time coefficient."""
    rows = [
        (fuel, fuel * ps // 1_000, fuel * bytes_per // 10**6, calls_per * fuel)
        for ps, bytes_per, calls_per in KERNEL_PROFILES.values()
        for fuel in (10**6, 3 * 10**6)
    ]
    assert nnls(rows, [5_000 * row[1] for row in rows]) == (0, 5_000, 0, 0)


VECTORS = st.integers(1, 4).flatmap(
    lambda n: st.lists(
        st.tuples(st.lists(st.integers(0, 50), min_size=n, max_size=n), st.integers(-100, 1000)),
        min_size=1,
        max_size=8,
    )
)


@settings(max_examples=50)
@given(VECTORS)
def test_least_squares_is_optimal(data: list[tuple[list[int], int]]) -> None:
    """The solution satisfies the Karush–Kuhn–Tucker conditions exactly."""
    rows, targets = [row for row, _ in data], [target for _, target in data]
    x = nnls(rows, targets)
    residual = [
        sum((a * b for a, b in zip(row, x, strict=True)), Fraction(0)) - target
        for row, target in data
    ]
    for column in range(len(rows[0])):
        gradient = sum(
            (row[column] * r for row, r in zip(rows, residual, strict=True)), Fraction(0)
        )
        assert x[column] >= 0
        assert gradient >= 0
        assert gradient * x[column] == 0


@settings(max_examples=30)
@given(st.lists(st.lists(st.integers(1, 50), min_size=3, max_size=3), min_size=4, max_size=8))
def test_least_squares_against_numpy(rows: list[list[int]]) -> None:
    """NNLS matches NumPy when the unconstrained optimum is positive."""
    truth = [3, 5, 7]
    targets = [sum(a * b for a, b in zip(row, truth, strict=True)) for row in rows]
    unconstrained, _, rank, _ = np.linalg.lstsq(
        np.array(rows, float), np.array(targets, float), rcond=None
    )
    if rank == 3:
        assert [float(v) for v in nnls(rows, targets)] == pytest.approx(
            list(unconstrained), rel=1e-6
        )
