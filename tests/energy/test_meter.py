"""Tests `NodeMeter` with modelled energy, RAPL counters and virtual time."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from hypothesis import given
from hypothesis import strategies as st

from maxwell.energy import EnergyModel, NodeMeter
from maxwell.errors import InternalError
from support.energy.fakes import FakeClock, FakeMachine

if TYPE_CHECKING:
    from pathlib import Path
from support.energy.meter_inputs import MODEL, NO_SENSORS, FakeCpuTimes

J = 10**6
S = 10**9


def test_modelled() -> None:
    clock, cpu = FakeClock(7), FakeCpuTimes()
    cpu.set(10, 20, 30)
    meter = NodeMeter(MODEL, clock, cpu, NO_SENSORS)
    assert meter.read().metered_uj == 0
    clock.advance(2 * S)
    cpu.set(10 + S, 20 + S // 4, 30 + S // 4)
    reading = meter.read()
    assert reading.metered_uj == 2 * 2 * J + 5 * J + 5 * J // 2
    assert reading.idle_uj == 4 * J
    assert (reading.system_cpu_ns, reading.system_uj) == (S // 2, 5 * J // 2)
    assert reading.interval_uj == reading.metered_uj * 2 // 5
    assert (reading.provenance, reading.gaps) == ("modelled", 0)
    assert meter.source == MODEL.source


@given(st.lists(st.tuples(st.integers(0, 10**9), st.integers(0, 10**9)), max_size=20))
def test_frequent_reads_accumulate_no_rounding_error(steps: list[tuple[int, int]]) -> None:
    """Readings are cumulative, so no remainder is dropped between epochs."""
    clock, cpu = FakeClock(), FakeCpuTimes()
    meter = NodeMeter(MODEL, clock, cpu, NO_SENSORS)
    elapsed = busy = last = 0
    for step_ns, busy_ns in steps:
        clock.advance(step_ns)
        elapsed += step_ns
        busy += busy_ns
        cpu.set(busy)
        reading = meter.read()
        assert reading.metered_uj == (2_000 * elapsed + 5_000 * busy) // 10**6
        assert reading.metered_uj >= last
        last = reading.metered_uj


def test_measured(tmp_path: Path) -> None:
    machine, clock, cpu = FakeMachine(tmp_path), FakeClock(), FakeCpuTimes()
    machine.zone("intel-rapl:0", "package-0", 0)
    meter = NodeMeter(MODEL, clock, cpu, machine.host)
    assert meter.source == "RAPL: package-0"
    clock.advance(S)
    cpu.set(S)
    machine.add("intel-rapl:0", 30 * J)
    reading = meter.read()
    assert (reading.metered_uj, reading.idle_uj) == (30 * J, 2 * J)
    assert (reading.provenance, reading.interval_uj) == ("silicon", 3 * J)


def test_idle_energy_is_capped_at_metered_energy(tmp_path: Path) -> None:
    machine, clock = FakeMachine(tmp_path), FakeClock()
    machine.zone("intel-rapl:0", "package-0", 0)
    meter = NodeMeter(MODEL, clock, FakeCpuTimes(), machine.host)
    clock.advance(S)
    machine.add("intel-rapl:0", J)
    reading = meter.read()
    assert (reading.metered_uj, reading.idle_uj) == (J, J)


def test_gap_is_filled_by_model_and_reported(tmp_path: Path) -> None:
    machine, clock, cpu = FakeMachine(tmp_path), FakeClock(), FakeCpuTimes()
    machine.zone("intel-rapl:0", "package-0", 100_000 * J)
    meter = NodeMeter(MODEL, clock, cpu, machine.host)
    clock.advance(S)
    cpu.set(S)
    machine.set("intel-rapl:0", 0)  # a reset: must not be billed as 162 kJ
    reading = meter.read()
    assert (reading.metered_uj, reading.filled_uj, reading.gaps) == (7 * J, 7 * J, 1)
    assert reading.provenance == "modelled"
    clock.advance(S)
    machine.add("intel-rapl:0", 10 * J)
    reading = meter.read()
    assert (reading.metered_uj, reading.filled_uj, reading.gaps) == (17 * J, 7 * J, 1)
    assert reading.provenance == "modelled"  # the total still includes an estimate
    assert reading.interval_uj == J + 7 * J * 2 // 5


def test_stuck_counters_fall_back_to_model(tmp_path: Path) -> None:
    """A virtual machine with stuck counters is billed by the model throughout."""
    machine, clock, cpu = FakeMachine(tmp_path), FakeClock(), FakeCpuTimes()
    machine.zone("intel-rapl:0", "package-0", 0)
    meter = NodeMeter(MODEL, clock, cpu, machine.host)
    for at_ms in range(10, 290, 20):
        clock.now_ns = at_ms * S // 1_000
        cpu.set(at_ms * S // 1_000)
        meter.read()
    clock.now_ns = 300 * S // 1_000
    cpu.set(300 * S // 1_000)
    reading = meter.read()
    assert (reading.metered_uj, reading.provenance) == (7 * reading.elapsed_ns // 1_000, "modelled")


def test_deterministic_mode_reads_no_sensor(tmp_path: Path) -> None:
    machine, clock, cpu = FakeMachine(tmp_path), FakeClock(), FakeCpuTimes()
    machine.zone("intel-rapl:0", "package-0", 0)
    meter = NodeMeter(EnergyModel.deterministic(cells=2), clock, cpu, machine.host)
    clock.advance(S)
    cpu.set(S // 2)
    machine.add("intel-rapl:0", 99 * J)
    reading = meter.read()
    assert (reading.metered_uj, reading.idle_uj) == (2 * J + 5 * J // 2, 2 * J)
    assert (reading.system_cpu_ns, reading.provenance) == (0, "simulated")


@pytest.mark.parametrize("what", ["clock", "cells", "parent"])
def test_decreasing_time_raises_internal_error(what: str) -> None:
    clock, cpu = FakeClock(S), FakeCpuTimes()
    cpu.set(S, S)
    meter = NodeMeter(MODEL, clock, cpu, NO_SENSORS)
    if what == "clock":
        clock.advance(-1)
    else:
        cpu.set(0, S) if what == "cells" else cpu.set(S, 0)
    with pytest.raises(InternalError):
        meter.read()
