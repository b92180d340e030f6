"""Tests that `sensor = "auto"` selects the CPU temperature.

The fake sysfs trees use names, labels and values from real kernel drivers (kernel docs:
hwmon/coretemp, hwmon/k10temp, hwmon/drivetemp, hwmon/sysfs-interface).
"""

from __future__ import annotations

import math
import os
from typing import TYPE_CHECKING

import pytest

from maxwell.cli.doctor_checks import check_temperature
from maxwell.energy import HostPaths
from maxwell.engine.subsystems.thermal import sensor_reader
from maxwell.heat.host_sensors import processor_thermometer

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
        "k10temp Tccd1 and 1 more",
        40.5,
    ),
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
        {"w83627": {"CPU": 255, "!SYS": 40, "AUX": -128, "PCH": 47}, "drivetemp": DISK},
        "w83627 PCH",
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
    assert math.isnan(thermometer()) == ("acpitz" not in chips)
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
    assert "no sensor" in check_temperature(host).detail
    write(tmp_path / "class", TREES["Threadripper 1950X"][0])
    assert check_temperature(host).detail == "41 °C, k10temp Tdie"
