"""Tests that `sensor = "auto"` selects the CPU temperature.

The fake sysfs trees use names, labels and values from real kernel drivers (kernel docs:
hwmon/coretemp, hwmon/k10temp, hwmon/drivetemp, hwmon/sysfs-interface).
"""

from __future__ import annotations

import math
import os
from typing import TYPE_CHECKING

import msgspec
import pytest

from maxwell.cli.doctor_checks import check_temperature
from maxwell.config import HeatConfig, load_fleet
from maxwell.energy import HostPaths
from maxwell.engine.subsystems.thermal import PPM, NodeHeat
from maxwell.heat.host_sensors import processor_thermometer, sensor_reader

if TYPE_CHECKING:
    from pathlib import Path

Chip = dict[str, float | int]
"""Temperatures in °C by channel label. A `!` prefix sets the channel's fault flag."""

DISK: Chip = {"": 61}
COMMON: dict[str, Chip] = {"drivetemp": DISK, "nvme": {"Composite": 78.9}, "acpitz": {"": 27.8}}
TREES: dict[str, tuple[dict[str, Chip], str, float]] = {
    "Core i7": (
        {**COMMON, "coretemp": {"Package id 0": 52, "Core 0": 51, "Core 1": 53}},
        "coretemp Package id 0",
        52,
    ),
    "two Xeons": (
        {
            **COMMON,
            "coretemp": {"Package id 0": 52, "Core 0": 60},
            "coretemp/2": {"Package id 1": 57, "Core 0": 49},
        },
        "coretemp Package id 0 and 1 more",
        57,
    ),
    "Threadripper 1950X": (
        {"k10temp": {"Tctl": 68, "Tdie": 41}, "nct6779": {"AUXTIN0": 127, "SYSTIN": 33}},
        "k10temp Tdie",
        41,
    ),
    "Ryzen 9950X": (
        {**COMMON, "k10temp": {"Tctl": 52.1, "Tccd1": 40.5, "Tccd2": 38}, "amdgpu": {"edge": 71}},
        "k10temp Tctl and 2 more",
        52.1,
    ),
    "false chiplets": (
        {"k10temp": {"Tctl": 54, "Tccd4": 148, "Tccd14": 22}},
        "k10temp Tctl and 1 more",
        54,
    ),
    "RK3588 under load": (
        {"soc_thermal": {"": 61.9}, "bigcore1_thermal": {"": 64.7}, "npu_thermal": {"": 70}},
        "soc_thermal temp1_input and 1 more",
        64.7,
    ),
    "regulators": ({"nct6686": {"CPU": 50, "CPU VRM": 88, "CPU DIMM": 60}}, "nct6686 CPU", 50),
    "ThinkPad E14": (
        {"thinkpad": {"CPU": 35, "GPU": 0}, "k10temp": {"Tctl": 35.5}},
        "k10temp Tctl",
        35.5,
    ),
    "zenpower": ({"zenpower": {"cpu0 Tdie": 41, "cpu0 Tctl": 68}}, "zenpower cpu0 Tdie", 41),
    "PECI": ({"peci_cputemp.cpu0": {"Die": 50, "Tjmax": 98}}, "peci_cputemp.cpu0 Die", 50),
    "Phenom": ({"k10temp": {"": 33.5}, "it8720": {"": 55}}, "k10temp temp1_input", 33.5),
    "Raspberry Pi": (
        {"cpu_thermal": {"": 48.3}, "rp1_adc": {"": 51}},
        "cpu_thermal temp1_input",
        48.3,
    ),
    "board alone": (
        {**COMMON, "nct6775": {"SYSTIN": 35, "CPUTIN": 44, "AUXTIN1": 109}},
        "nct6775 CPUTIN",
        44,
    ),
    "package at fault": (
        {"coretemp": {"!Package id 0": 20, "Core 0": 51, "Core 1": 49}},
        "coretemp Core 0 and 1 more",
        51,
    ),
    "open inputs": (
        {"w83627": {"CPU": 255, "!SYS": 40, "AUX": -128, "PECI": 47}, "drivetemp": DISK},
        "w83627 PECI",
        47,
    ),
}


def write(classes: Path, chips: dict[str, Chip]) -> Path:
    for number, (chip, inputs) in enumerate(chips.items()):
        directory = classes / f"hwmon/hwmon{number}"
        directory.mkdir(parents=True)
        (directory / "name").write_text(chip.partition("/")[0] + "\n")
        for at, (label, t_c) in enumerate(inputs.items(), start=1):
            (directory / f"temp{at}_input").write_text(f"{round(t_c * 1_000)}\n")
            if label:
                (directory / f"temp{at}_label").write_text(label.removeprefix("!") + "\n")
                (directory / f"temp{at}_fault").write_text(f"{int(label.startswith('!'))}\n")
    return classes


@pytest.mark.parametrize("machine", TREES)
def test_cpu_sensor_is_selected(tmp_path: Path, machine: str) -> None:
    chips, name, t_c = TREES[machine]
    thermometer = processor_thermometer(write(tmp_path, chips))
    assert (thermometer.name, thermometer()) == (name, t_c)


def zone(classes: Path, number: int, kind: str, t_c: float) -> None:
    directory = classes / f"thermal/thermal_zone{number}"
    directory.mkdir(parents=True)
    (directory / "type").write_text(kind + "\n")
    (directory / "temp").write_text(f"{round(t_c * 1_000)}\n")


def test_thermal_zones_are_used_as_fallback(tmp_path: Path) -> None:
    for number, (kind, t_c) in enumerate(
        [("acpitz", 28), ("drivetemp", 60), ("iwlwifi_1", 70), ("x86_pkg_temp", 45)]
    ):
        zone(tmp_path, number, kind, t_c)
    thermometer = processor_thermometer(tmp_path)
    assert (thermometer.name, thermometer()) == ("x86_pkg_temp", 45)


@pytest.mark.parametrize("chips", [COMMON, {"drivetemp": DISK}], ids=["with a board", "alone"])
def test_disk_sensors_are_never_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, chips: dict[str, Chip]
) -> None:
    """Reading the temperature resets the spin-down timer of some disks."""
    write(tmp_path, chips)
    zone(tmp_path, 0, "drivetemp", 60)
    opened: list[str] = []
    real_open = os.open

    def noted(path: str, *rest: int) -> int:
        opened.append(str(path))
        return real_open(path, *rest)

    monkeypatch.setattr(os, "open", noted)
    thermometer = processor_thermometer(tmp_path)
    assert math.isnan(thermometer())
    assert f"{tmp_path}/hwmon/hwmon0/name" in opened
    assert not {f"{tmp_path}/hwmon/hwmon{n}/temp1_input" for n in (0, 1)} & set(opened)
    assert f"{tmp_path}/thermal/thermal_zone0/temp" not in opened


def test_faulty_channel_reads_nan(tmp_path: Path) -> None:
    """The fault flag also applies to explicitly configured sensors."""
    write(tmp_path, {"k10temp": {"Tdie": 41}})
    file = tmp_path / "hwmon/hwmon0/temp1_input"
    for read in (sensor_reader(str(tmp_path)), sensor_reader(str(file))):
        assert read() == 41
        file.with_name("temp1_fault").write_text("1\n")
        assert math.isnan(read())
        file.with_name("temp1_fault").write_text("0\n")


def test_doctor_reports_selected_sensor(tmp_path: Path) -> None:
    host = HostPaths(sysfs=tmp_path, procfs=tmp_path)
    assert check_temperature(host).status != "ok"
    write(tmp_path / "class", TREES["Threadripper 1950X"][0])
    assert check_temperature(host).detail.startswith("41 °C, k10temp Tdie")


def sockets(classes: Path, *readings: tuple[float, object]) -> str:
    """Writes one package for each temperature in °C and content of `temp1_crit`."""
    write(classes, {f"coretemp/{n}": {f"Package id {n}": t} for n, (t, _) in enumerate(readings)})
    for number, (_, limit) in enumerate(readings):
        (classes / f"hwmon/hwmon{number}/temp1_crit").write_text(f"{limit}\n")
    return str(classes)


def settled(config: HeatConfig) -> NodeHeat:
    heat = NodeHeat(config, base_ppm=PPM, cap_mw=400_000)
    for now_ms in range(0, 3_000, 100):
        heat.epoch(now_ms, 300_000)
    return heat


@pytest.mark.parametrize("file", ["", "/hwmon/hwmon0/temp1_input"])
@pytest.mark.parametrize(("line", "trip_c"), [("", 98), ("trip = 90", 90), ("reference = 45", 90)])
def test_limit_comes_from_the_sensor_unless_configured(
    tmp_path: Path, file: str, line: str, trip_c: int
) -> None:
    sensor, fleet = sockets(tmp_path, (77, 98_000)) + file, tmp_path / "fleet.toml"
    fleet.write_text(
        f'[node]\nbudget = "9 J"\n[heat]\nsensor = "{sensor}"\n{line}\n'
        '[[process]]\nname = "a"\ncommand = ["true"]\nfunds = "1 J"\n'
    )
    config = msgspec.json.decode(msgspec.json.encode(load_fleet(fleet).heat), type=HeatConfig)
    assert config == (HeatConfig(sensor=sensor, trip_c=90) if line else HeatConfig(sensor=sensor))
    view = settled(config).view()
    assert (view.temperature_mc, view.trip_mc, view.warning) == (77_000, 1_000 * trip_c, None)
    assert (view.reserve_ppm == PPM) == (not line)


def test_sockets_are_compared_by_margin(tmp_path: Path) -> None:
    sensor = sockets(tmp_path, (88, 102_000), (83, 85_000))
    view = settled(HeatConfig(sensor=sensor)).view()
    assert (view.temperature_mc, view.trip_mc, view.alarm) == (83_000, 85_000, "hot")
    assert "limit of 85 °C" in settled(HeatConfig(sensor=sensor, trip_c=95)).view().warning


@pytest.mark.parametrize("limit", [0, -273_150, 98, 20_800, 127_000, 65_261_850, "", "nan"])
def test_implausible_limit_is_ignored_with_a_warning(tmp_path: Path, limit: object) -> None:
    view = settled(HeatConfig(sensor=sockets(tmp_path, (70, limit)))).view()
    assert (view.trip_mc, view.reserve_ppm) == (90_000, PPM)
    assert "assuming 90 °C" in view.warning


def test_unreadable_socket_is_reported(tmp_path: Path) -> None:
    sensor = sockets(tmp_path, (50, 98_000), (60, 98_000))
    (tmp_path / "hwmon/hwmon1/temp1_input").write_bytes(b"\xff\0")
    assert "unreadable coretemp Package id 1" in settled(HeatConfig(sensor=sensor)).view().warning


def test_constant_reading_from_the_cpu_driver_only_warns(tmp_path: Path) -> None:
    heat = settled(HeatConfig(sensor=sockets(tmp_path, (60, 98_000))))
    for now_ms in range(3_000, 80_000, 500):
        heat.epoch(now_ms, 300_000 if now_ms < 10_000 else 100_000)
    assert (heat.reserve_ppm, heat.cap_ppm) == (PPM, PPM)
    assert "stuck" in heat.view().warning


def test_zone_limit_is_its_critical_trip_point(tmp_path: Path) -> None:
    zone(tmp_path, 0, "soc-thermal", 40)
    for number, (kind, t_mc) in enumerate([("active", "65000"), ("critical", "115000")]):
        (tmp_path / f"thermal/thermal_zone0/trip_point_{number}_type").write_text(kind)
        (tmp_path / f"thermal/thermal_zone0/trip_point_{number}_temp").write_text(t_mc)
    assert processor_thermometer(tmp_path).nearest_limit() == (40, 115)


@pytest.mark.parametrize("other", ["acpitz", "i350bb", "nvme", ""])
def test_node_waits_for_the_cpu_driver_and_follows_a_reload(tmp_path: Path, other: str) -> None:
    if other:
        zone(tmp_path, 0, other, 95)
    heat = settled(HeatConfig(sensor=str(tmp_path), log_only=not other))
    view = heat.view()
    assert (view.temperature_mc, view.reserve_ppm, view.cap_ppm) == (None, PPM, PPM)
    assert view.warning.startswith("no CPU temperature sensor")
    assert other in view.warning
    sockets(tmp_path, (60, 98_000))
    for now_ms in range(3_000, 20_000, 100):
        heat.epoch(now_ms, 300_000)
        if now_ms == 6_000:
            assert heat.sensor == "coretemp Package id 0"
            (tmp_path / "hwmon/hwmon0").rename(tmp_path / "hwmon/hwmon7")
    view = heat.view()
    assert (view.temperature_mc, view.trip_mc, view.warning) == (60_000, 98_000, None)
