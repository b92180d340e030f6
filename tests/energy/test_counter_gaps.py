"""Energy stays exact over months of virtual time; a counter gap marks only its hour."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest

from maxwell.energy import NodeMeter
from maxwell.energy.counter_gaps import HOUR_NS, HourlyGapTracker
from maxwell.energy.sources import rapl
from maxwell.engine.subsystems.stats import StatsSampler
from support.energy.fakes import RANGE_UJ, FakeClock, FakeMachine
from support.energy.meter_inputs import MODEL, NO_SENSORS, FakeCpuTimes

J = 10**6
S = 10**9
MONTH_H = 30 * 24


class HourlySampledNode:
    """A 100 W node, sampled hourly, whose counter never wraps."""

    def __init__(self, directory: Path, *, by_hour: bool, range_uj: int | None = None) -> None:
        self.machine, self.clock, self.cpu = FakeMachine(directory), FakeClock(), FakeCpuTimes()
        self.machine.zone("intel-rapl:0", "package-0", 0, range_uj=range_uj)
        self.meter = NodeMeter(MODEL, self.clock, self.cpu, self.machine.host, by_hour=by_hour)
        self.busy_ns = self.counted_j = 0

    def advance_hours(self, count: int) -> None:
        for _ in range(count):
            self.clock.advance(HOUR_NS)
            self.busy_ns += HOUR_NS // 2
            self.cpu.set(self.busy_ns)
            self.counted_j += 360_000
            self.machine.set("intel-rapl:0", self.counted_j * J)
            self.last = self.meter.read()

    def fail(self) -> None:
        """Makes the counter unreadable for a minute."""
        self.machine.set("intel-rapl:0", "nonsense")
        for _ in range(2):
            self.clock.advance(30 * S)
            self.last = self.meter.read()
            self.machine.set("intel-rapl:0", self.counted_j * J)


def test_counter_gap_marks_only_its_hour_as_modelled(tmp_path: Path) -> None:
    node = HourlySampledNode(tmp_path, by_hour=True)
    node.advance_hours(12)
    assert node.last.provenance == "silicon"
    node.fail()
    assert node.last.provenance == "modelled"
    node.advance_hours(1)
    assert node.last.provenance == "modelled"  # the previous hour had a gap
    node.advance_hours(1)
    assert node.last.provenance == "silicon"
    node.advance_hours(MONTH_H - 14)
    reading = node.last
    assert (reading.provenance, reading.modelled_hours) == ("silicon", 1)
    assert reading.hours == MONTH_H + 1
    assert reading.counted_uj == MONTH_H * 360_000 * J
    assert reading.metered_uj == reading.counted_uj + reading.filled_uj
    assert reading.filled_uj == 60 * 2 * J  # idle power, for a minute


def test_counter_gap_marks_entire_run_as_modelled(tmp_path: Path) -> None:
    run = HourlySampledNode(tmp_path, by_hour=False)
    run.advance_hours(1)
    run.fail()
    run.advance_hours(5)
    assert (run.last.provenance, run.last.hours, run.last.modelled_hours) == ("modelled", 1, 1)


def test_the_model_is_exact_after_a_year() -> None:
    """Integer arithmetic accumulates no rounding error over a year of readings."""
    clock, cpu = FakeClock(), FakeCpuTimes()
    meter = NodeMeter(MODEL, clock, cpu, NO_SENSORS, by_hour=True)
    busy_ns = 0
    for hour in range(365 * 24):
        clock.advance(HOUR_NS + hour % 7)
        busy_ns += HOUR_NS // 3 + 1
        cpu.set(busy_ns)
        reading = meter.read()
    assert reading.metered_uj == (2_000 * clock.now_ns + 5_000 * busy_ns) // 10**6
    assert reading.hours == reading.modelled_hours == 1 + clock.now_ns // HOUR_NS


@pytest.mark.parametrize(("each", "modelled"), [(True, 4), (False, 1)])
def test_gap_marks_every_overlapping_hour(each: bool, modelled: int) -> None:
    hours = HourlyGapTracker(each=each)
    hours.record(0, HOUR_NS // 2, has_gap=False)
    assert hours.is_measured
    hours.record(HOUR_NS // 2, 3 * HOUR_NS, has_gap=True)
    hours.record(3 * HOUR_NS, 3 * HOUR_NS + 1, has_gap=True)
    assert hours.modelled == modelled
    hours.record(3 * HOUR_NS + 1, 5 * HOUR_NS, has_gap=False)
    assert hours.is_measured == each


def test_diverging_dies_are_backfilled_for_at_most_one_hour(tmp_path: Path) -> None:
    """A driver that splits a shared counter does not cause all history to be billed again."""
    machine, clock = FakeMachine(tmp_path), FakeClock()
    for number in range(2):
        machine.zone(f"intel-rapl:{number}", f"package-{number}", 0)
    source = rapl.RaplSource(machine.host, clock)
    total = 0
    for _ in range(5 * 60):
        clock.advance(60 * S)
        for number in range(2):
            machine.add(f"intel-rapl:{number}", 600 * J)
        total += source.read().energy_uj or 0
    assert total == 5 * 60 * 600 * J
    clock.advance(60 * S)
    machine.add("intel-rapl:0", 600 * J)
    machine.add("intel-rapl:1", 660 * J)
    assert (source.read().energy_uj or 0) <= 60 * 600 * J + 1_260 * J


def test_idle_node_polls_counters_before_wraparound(tmp_path: Path) -> None:
    """Counters are polled even though an empty node settles no epochs for two hours."""
    node = HourlySampledNode(tmp_path, by_hour=True, range_uj=RANGE_UJ)
    clock = SimpleNamespace(is_virtual=False, elapsed_ns=0)
    process_table = SimpleNamespace(current={})
    sampler = StatsSampler(
        SimpleNamespace(clock=clock),
        process_table,
        SimpleNamespace(read=node.meter.read, gpu_uj=0),
        reserve_ppm=1,
        duration_ns=None,
        heat=None,
    )
    for _ in range(2 * 720):
        node.machine.add("intel-rapl:0", 500 * J)
        for _ in range(5):
            node.clock.advance(S)
            clock.elapsed_ns += S
            sampler.poll()
    node.clock.advance(S)
    node.machine.add("intel-rapl:0", 100 * J)
    reading = node.meter.read()
    assert (reading.provenance, reading.gaps) == ("silicon", 0)
    assert reading.metered_uj == 7_201 * 100 * J > RANGE_UJ
    assert sampler.power_mw == 100_000
