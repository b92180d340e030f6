"""Tests RAPL counter deltas, and that zone selection avoids double counting."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from maxwell.energy.sources import RaplSource, Sample, delta, find_zones
from maxwell.energy.sources.rapl import TICK_NS
from maxwell.errors import EnergyError
from support.energy.fakes import RANGE_UJ, FakeClock, FakeMachine

if TYPE_CHECKING:
    from pathlib import Path

S = 10**9
W = 10**3
J = 10**6


def sample(uj: int, time_ns: int, *, boot: str = "b", modulus: int | None = RANGE_UJ) -> Sample:
    return Sample(domain="d", time_ns=time_ns, boot_id=boot, counter_uj=uj, modulus_uj=modulus)


@pytest.mark.parametrize(
    ("name", "previous", "current", "energy", "reason"),
    [
        ("plain", sample(5 * J, 0), sample(25 * J, S), 20 * J, None),
        ("still", sample(5 * J, 0), sample(5 * J, S), 0, None),
        ("one wrap", sample(RANGE_UJ - 5 * J, 0), sample(5 * J, S), 10 * J, None),
        ("reset is not a wrap", sample(200_000 * J, 0), sample(0, S), None, "reset"),
        ("reset after a while", sample(100 * J, 0), sample(0, 200 * S), None, "reset"),
        ("reboot", sample(5 * J, 0), sample(25 * J, S, boot="c"), None, "reboot"),
        ("no time", sample(5 * J, S), sample(6 * J, S), None, "clock"),
        ("back in time", sample(5 * J, S), sample(6 * J, 0), None, "clock"),
        ("may have wrapped unseen", sample(5 * J, 0), sample(6 * J, 263 * S), None, "gap"),
        ("wrap or reset", sample(RANGE_UJ - J, 0), sample(J, 140 * S), None, "reset"),
        ("too much", sample(0, 0), sample(1_001 * J, S), None, "implausible"),
        ("sentinel", sample(2**63, 0), sample(2**63, S), None, "implausible"),
        ("no range, plain", sample(0, 0, modulus=None), sample(J, S, modulus=None), J, None),
        ("no range, fell", sample(J, 0, modulus=None), sample(0, S, modulus=None), None, "reset"),
        ("beyond its range", sample(RANGE_UJ + J, 0), sample(0, S), None, "reset"),
    ],
)
def test_delta_rules(
    name: str, previous: Sample, current: Sample, energy: int | None, reason: str | None
) -> None:
    step = delta(previous, current, power_max_mw=1_000 * W)
    assert (step.energy_uj, step.reason) == (energy, reason), name


@given(
    start=st.integers(0, RANGE_UJ - 1),
    power_mw=st.integers(0, 1_000 * W),
    elapsed_ns=st.integers(1, 130 * S),
)
def test_plausible_delta_is_exact(start: int, power_mw: int, elapsed_ns: int) -> None:
    """The delta is exact for any plausible draw below half the range, even across a wrap."""
    drawn = power_mw * elapsed_ns // 10**6
    end = (start + drawn) % RANGE_UJ
    step = delta(sample(start, 0), sample(end, elapsed_ns), power_max_mw=1_000 * W)
    assert step.energy_uj == drawn
    assert step.wrapped == (end < start)


@given(start=st.integers(0, RANGE_UJ), end=st.integers(0, RANGE_UJ), elapsed=st.integers(1, S))
def test_delta_never_exceeds_domain_power_limit(start: int, end: int, elapsed: int) -> None:
    step = delta(sample(start, 0), sample(end, elapsed), power_max_mw=1_000 * W)
    assert step.energy_uj is None or 0 <= step.energy_uj <= -(-1_000 * W * elapsed // 10**6)


@pytest.fixture
def machine(tmp_path: Path) -> FakeMachine:
    return FakeMachine(tmp_path)


def domains(machine: FakeMachine) -> list[str]:
    return [zone.domain for zone in RaplSource(machine.host, FakeClock()).zones]


def test_selects_package_and_dram_zones_only(machine: FakeMachine) -> None:
    machine.zone("intel-rapl:0", "package-0", 100 * J)
    machine.zone("intel-rapl:0:0", "core", 50 * J)
    machine.zone("intel-rapl:0:1", "dram", 10 * J)
    machine.zone("intel-rapl:1", "package-1", 900 * J)
    machine.zone("intel-rapl:1:0", "uncore", 5 * J)
    (machine.host.powercap / "dtpm").mkdir()
    assert domains(machine) == ["package-0", "package-0/dram", "package-1"]


def test_psys_is_preferred_over_packages(machine: FakeMachine) -> None:
    machine.zone("intel-rapl:0", "package-0", 100 * J)
    machine.zone("intel-rapl:1", "psys", 300 * J)
    assert domains(machine) == ["psys-1"]


def test_duplicate_mmio_zones_are_skipped(machine: FakeMachine) -> None:
    machine.zone("intel-rapl-mmio:0", "package-0", 7 * J)
    machine.zone("intel-rapl:0", "package-0", 100 * J)
    (zone,) = find_zones(machine.host)
    assert zone.counter.parent.name == "intel-rapl:0"


def test_mirrored_packages_count_once(machine: FakeMachine) -> None:
    machine.zone("intel-rapl:0", "package-0", 5_000 * J)
    machine.zone("intel-rapl:1", "package-1", 5_000 * J + 20_000)
    machine.zone("intel-rapl:1:0", "dram", 10 * J)
    assert domains(machine) == ["package-0"]


def readings(
    machine: FakeMachine, steps: list[dict[str, int]], *, every_ns: int = S // 10
) -> tuple[list[int | None], RaplSource]:
    """Applies each step's counter increments and takes a reading."""
    clock = FakeClock()
    source = RaplSource(machine.host, clock)
    seen: list[int | None] = []
    for step in steps:
        clock.advance(every_ns)
        for directory, uj in step.items():
            machine.add(directory, uj)
        seen.append(source.read().energy_uj)
    return seen, source


@pytest.mark.parametrize("start", [0, 3 * J, 5_000 * J, RANGE_UJ - 12 * J])
def test_dies_sharing_a_counter_count_once(machine: FakeMachine, start: int) -> None:
    """Duplicates are detected at any value, across a wrap and when read a tick apart."""
    machine.zone("intel-rapl:0", "package-0-die-0", start)
    machine.zone("intel-rapl:1", "package-0-die-1", start)
    both = {"intel-rapl:0": 5 * J, "intel-rapl:1": 5 * J}
    late = {"intel-rapl:0": 5 * J, "intel-rapl:1": 4 * J}
    seen, source = readings(machine, [both, both, late, both])
    assert seen == [5 * J] * 4
    assert [zone.domain for zone in source.zones] == ["package-0-die-0"]


def test_delayed_read_does_not_split_shared_counter(machine: FakeMachine) -> None:
    """Preemption between two reads does not split a shared counter."""
    machine.zone("intel-rapl:0", "package-0-die-0", 900 * J)
    machine.zone("intel-rapl:1", "package-0-die-1", 900 * J)
    clock = FakeClock()

    def slow() -> int:
        clock.advance(S // 20)
        return clock.now_ns

    source = RaplSource(machine.host, slow)
    machine.add("intel-rapl:0", 5 * J)
    machine.add("intel-rapl:1", 15 * J)  # 200 W for the 50 ms between the two
    assert source.read().energy_uj == 5 * J


ENERGY_STEPS = st.lists(st.tuples(st.integers(1, 90 * J), st.integers(1, 90 * J)), max_size=20)


@settings(max_examples=25, deadline=None)
@given(apart=st.integers(0, 5 * J), drawn=ENERGY_STEPS, every_ns=st.sampled_from([S // 10, 2 * S]))
def test_sockets_with_similar_initial_counters_lose_no_energy(
    tmp_path_factory: pytest.TempPathFactory,
    apart: int,
    drawn: list[tuple[int, int]],
    every_ns: int,
) -> None:
    """Counters that diverge by more than a tick are counted separately from the start."""
    machine = FakeMachine(tmp_path_factory.mktemp("sockets"))
    machine.zone("intel-rapl:0", "package-0", 0)
    machine.zone("intel-rapl:1", "package-1", apart)
    steps = [{"intel-rapl:0": a, "intel-rapl:1": b} for a, b in drawn]
    seen, source = readings(machine, steps, every_ns=every_ns)
    first, second = sum(a for a, _ in drawn), sum(b for _, b in drawn)
    if len(source.zones) == 2:
        expected = first + second
    else:
        expected = first
        assert abs(apart + second - first) <= 1_000 * W * TICK_NS // 10**6
    assert sum(energy or 0 for energy in seen) == expected


@pytest.mark.parametrize(
    ("psys", "energy", "domain"),
    [(0, 5 * J, "package-0"), (J // 2, 5 * J, "package-0"), (9 * J, 9 * J, "psys-1")],
)
def test_psys_below_package_sum_is_ignored(
    machine: FakeMachine, psys: int, energy: int, domain: str
) -> None:
    """`psys` is used unless it is stuck or under-reports."""
    machine.zone("intel-rapl:0", "package-0", 50 * J)
    machine.zone("intel-rapl:1", "psys", 5 * J)
    seen, source = readings(machine, [{"intel-rapl:0": 5 * J, "intel-rapl:1": psys}] * 25)
    assert seen == [energy] * 25
    assert [zone.domain for zone in source.zones] == [domain]


def test_stuck_psys_is_dropped_within_a_second(machine: FakeMachine) -> None:
    machine.zone("intel-rapl:0", "package-0", 50 * J)
    machine.zone("intel-rapl:1", "psys", 5 * J)
    both = {"intel-rapl:0": 5 * J, "intel-rapl:1": 9 * J}
    seen, _ = readings(machine, [both] * 10 + [{"intel-rapl:0": 5 * J}] * 20)
    assert seen == [9 * J] * 10 + [5 * J] * 20


def test_implausible_psys_causes_no_gap(machine: FakeMachine) -> None:
    machine.zone("intel-rapl:0", "package-0", 50 * J)
    machine.zone("intel-rapl:1", "psys", 2**63)
    seen, _ = readings(machine, [{"intel-rapl:0": 5 * J}] * 3)
    assert seen == [5 * J] * 3


@pytest.mark.parametrize(
    "watts",
    [
        1,
        pytest.param(100, marks=pytest.mark.slow),
        pytest.param(400, marks=pytest.mark.slow),
        999,
    ],
)
@pytest.mark.parametrize("every_us", [50, 300, 999, 1_700])
def test_reads_between_counter_updates_lose_no_energy(
    machine: FakeMachine, watts: int, every_us: int
) -> None:
    """A tick may report a full millisecond's energy right after the previous reading."""
    machine.zone("intel-rapl:0", "package-0", 50 * J)
    ticks = [(i + 1) * every_us // 1_000 - i * every_us // 1_000 for i in range(200)]
    steps = [{"intel-rapl:0": watts * 1_000 * count} for count in ticks]
    seen, _ = readings(machine, steps, every_ns=every_us * 1_000)
    assert seen == [watts * 1_000 * count for count in ticks]


def test_stuck_counters_are_reported_as_gaps(machine: FakeMachine) -> None:
    machine.zone("intel-rapl:0", "package-0", 0)
    machine.zone("intel-rapl:0:0", "dram", 0)
    clock = FakeClock()
    source = RaplSource(machine.host, clock)
    clock.advance(S // 1_000)
    assert source.read().energy_uj == 0
    clock.advance(S // 10)
    assert source.read().gaps == ("package-0: still", "package-0/dram: still")
    clock.advance(S // 10)
    machine.add("intel-rapl:0", J)
    assert source.read().energy_uj == J


def test_no_readable_zone_is_an_error(machine: FakeMachine) -> None:
    assert find_zones(machine.host) == ()
    machine.zone("intel-rapl:0", "package-0", 1)
    machine.set("intel-rapl:0", "")
    assert find_zones(machine.host) == ()
    with pytest.raises(EnergyError) as caught:
        RaplSource(machine.host, FakeClock())
    assert caught.value.code == "MX1402"


def test_readings_sum_zones_and_report_gaps(machine: FakeMachine) -> None:
    machine.zone("intel-rapl:0", "package-0", RANGE_UJ - 2 * J)
    machine.zone("intel-rapl:0:0", "dram", 10 * J)
    clock = FakeClock()
    source = RaplSource(machine.host, clock)
    clock.advance(S)
    machine.add("intel-rapl:0", 5 * J)
    machine.add("intel-rapl:0:0", J)
    assert source.read().energy_uj == 6 * J
    clock.advance(S)
    machine.boot("boot-2")
    assert source.read().gaps == ("package-0: reboot", "package-0/dram: reboot")
    clock.advance(S)
    machine.set("intel-rapl:0", "garbage")
    machine.add("intel-rapl:0:0", J)
    assert source.read().gaps == ("package-0: unreadable",)
    clock.advance(S)
    machine.set("intel-rapl:0", 0)
    machine.add("intel-rapl:0:0", J)
    assert source.read().gaps == ("package-0: unreadable",)
    clock.advance(S)
    machine.add("intel-rapl:0", 3 * J)
    machine.add("intel-rapl:0:0", J)
    assert source.read().energy_uj == 4 * J
    clock.advance(S)
    machine.add("intel-rapl:0", 3 * J)
    assert source.read().gaps == ("package-0/dram: still",)
