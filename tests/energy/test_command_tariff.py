"""With RAPL, commands pay the measured energy above idle per second of host CPU time."""

import os

import msgspec
import pytest

from maxwell.energy import CpuTimes, EnergyModel, NodeMeter
from maxwell.energy.command_tariff import CommandTariff
from support.energy.fakes import FakeClock, FakeMachine

S = 10**9
ZONE = "intel-rapl:0"
CALIBRATED = msgspec.structs.replace(
    EnergyModel.modelled(6_000, 10_000), provenance="silicon", relative_interval_ppm=300_000
)


class Host:
    """A fake powercap tree with a meter and a tariff."""

    def __init__(self, root, model=CALIBRATED, *, has_core_power=False, has_idle_power=False):
        self.machine, self.clock, self.ticks = FakeMachine(root), FakeClock(), 0
        self.machine.zone(ZONE, "package-0", 0)
        paths = self.machine.host
        self.meter = NodeMeter(model, self.clock, lambda: CpuTimes(cells_ns=0), paths)
        self.tariff = CommandTariff(
            model, has_core_power=has_core_power, has_idle_power=has_idle_power, host=paths
        )
        self.step(0, 0, seconds=0)

    def step(self, joules, busy_s, *, seconds=1):
        self.clock.advance(seconds * S)
        self.machine.add(ZONE, joules * 10**6)
        self.ticks += round(busy_s * os.sysconf("SC_CLK_TCK"))
        (self.machine.host.procfs / "stat").write_text(f"cpu {self.ticks} 0 0 9 0 0 0 0\n")
        if self.tariff.is_due(self.clock()):
            self.tariff.update(self.meter.read(), self.clock())
        return self.tariff.power_mw, self.tariff.is_measured


def test_power_follows_the_counters(tmp_path):
    host = Host(tmp_path)
    assert host.step(25, 1) == (15_000, True)
    assert host.step(42, 4) == (8_000, True)


def test_idle_host_keeps_the_last_power(tmp_path):
    host = Host(tmp_path)
    assert host.step(11, 0.01) == (6_000, False)
    host.step(25, 1)
    assert host.step(700, 1, seconds=60) == (15_000, True)


def test_stuck_counter_falls_back_to_the_calibration(tmp_path):
    host = Host(tmp_path)
    host.step(25, 1)
    assert host.step(0, 1) == (6_000, False)
    assert host.step(50, 1) == (6_000, False)  # The counter may be catching up.
    assert host.step(25, 1) == (15_000, True)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"has_core_power": True, "has_idle_power": True}, (6_000, False)),
        ({}, (6_000, False)),
        ({"has_idle_power": True}, (15_000, True)),
    ],
)
def test_measurement_needs_a_known_idle_power_and_no_core_power(tmp_path, settings, expected):
    assert Host(tmp_path, EnergyModel.modelled(6_000, 10_000), **settings).step(25, 1) == expected


def test_label_describes_each_part(tmp_path):
    basis = Host(tmp_path).tariff.basis
    constant = "CPU time at 6 W per core (calibrated against RAPL)"
    measured = "RAPL energy above idle, divided by CPU time"
    assert [msgspec.structs.astuple(basis(100, uj)) for uj in (0, 75, 100)] == [
        ("modelled", 300_000, constant),
        ("silicon", 225_000, f"75 % {measured}; the rest {constant}"),
        ("silicon", 200_000, measured),
    ]
