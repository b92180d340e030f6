"""Discovers the host's CPU temperature sensors for `sensor = "auto"`.

Sensors are ranked by their kernel driver names and labels:

1. CPU package or die: `Package id N` (coretemp), `Tdie` (k10temp).
2. Chiplets: `TccdN`.
3. Other CPU driver inputs: cores, and AMD's `Tctl`, a fan control value that is 10 to 27 K above
   the die on some models.
4. Chips and thermal zones with a CPU-like name.
5. Motherboard inputs with a CPU-like label.
6. Other motherboard inputs.

Disks and expansion cards are never read, because polling can keep them awake. Channels with
`_fault` set or an implausible value are ignored.
"""

from __future__ import annotations

import math
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import EnergyError
from maxwell.heat.temperature_filter import (
    READING_C_MAX,
    READING_C_MIN,
    read_sensor,
    read_small_file,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

SYS_CLASS: Final = Path("/sys/class")
SENSORS_MAX: Final = 4_096
"""Maximum number of sensors considered: 64 sockets with 64 inputs each."""
PROCESSOR_C_MAX: Final = 125.0
"""Plausibility limit. CPUs shut down below it; unconnected inputs read 127, 127.5 or 255 °C."""

_PACKAGE, _CHIPLET, _PROCESSOR, _CHIP, _ZONE, _LABELLED, _BOARD = range(7)
_DRIVERS: Final = frozenset({"coretemp", "k10temp", "k8temp", "zenpower", "via_cputemp"})
_CPU: Final = re.compile(r"cpu|x86_pkg|soc|cluster|peci|tsi\d", re.IGNORECASE)
_EXCLUDED_DEVICES: Final = re.compile(
    r"drivetemp|nvme|scsi"
    r"|amdgpu|gpu|nouveau|radeon|i915|xe$"
    r"|iwlwifi|ath|mt7|phy|wl|en[ops]|eth|r8169|igb|ixgbe|i40e|ice$|tg3|bnx|mlx|nfp|sfp"
    r"|bat|ucsi",
    re.IGNORECASE,
)
"""Name prefixes of disks, GPUs, network cards and batteries, which polling could wake."""


class HostSensor(msgspec.Struct, frozen=True):
    """A sysfs temperature input, with a name such as `k10temp Tdie`."""

    name: str
    path: Path

    def read(self) -> float:
        """Returns the temperature in °C, or NaN if it is unreadable or flagged as faulty."""
        if self.path.name.startswith("temp") and self.path.name.endswith("_input"):
            fault = self.path.with_name(f"{self.path.name.removesuffix('input')}fault")
            if read_sensor(fault) > 0:
                return math.nan
        return read_sensor(self.path)


class Thermometer:
    """Reads the maximum temperature of a set of sensors."""

    def __init__(self, sensors: tuple[HostSensor, ...]) -> None:
        self._sensors = sensors

    @property
    def name(self) -> str:
        """Display name, such as `coretemp Package id 0 and 1 more`."""
        if not self._sensors:
            return "none"
        more = len(self._sensors) - 1
        return self._sensors[0].name + (f" and {more} more" if more else "")

    def __call__(self) -> float:
        """Returns the highest temperature in °C, or NaN if no sensor is readable."""
        readings = [sensor.read() for sensor in self._sensors]
        return max((t_c for t_c in readings if math.isfinite(t_c)), default=math.nan)


def processor_thermometer(classes: Path = SYS_CLASS) -> Thermometer:
    """Returns a reader for the best available CPU sensors; it reads NaN if none exist.

    Args:
        classes: a directory containing `hwmon` and `thermal`, like `/sys/class`.
    """
    found = sorted([*_inputs(classes / "hwmon"), *_zones(classes / "thermal")])[:SENSORS_MAX]
    for rank in range(_BOARD + 1):
        candidates = (HostSensor(name, path) for at, path, name in found if at == rank)
        usable = tuple(s for s in candidates if READING_C_MIN <= s.read() < PROCESSOR_C_MAX)
        if usable:
            return Thermometer(usable)
    return Thermometer(())


def _inputs(hwmon: Path) -> Iterator[tuple[int, Path, str]]:
    """Yields the rank, path and name of each eligible hwmon input."""
    for path in hwmon.glob("*/temp*_input"):
        chip = _text(path.with_name("name"))
        label = _text(path.with_name(f"{path.name.removesuffix('input')}label"))
        name = " ".join((chip or path.parent.name, label or path.name)).strip()
        if chip in _DRIVERS:
            if label.startswith(("Package id", "Physical id", "Tdie")):
                yield _PACKAGE, path, name
            else:
                yield _CHIPLET if label.startswith("Tccd") else _PROCESSOR, path, name
        elif not _EXCLUDED_DEVICES.match(chip):
            at = _CHIP if _CPU.search(chip) else _LABELLED if _CPU.search(label) else _BOARD
            yield at, path, name


def _zones(thermal: Path) -> Iterator[tuple[int, Path, str]]:
    """Yields the rank, path and name of each eligible thermal zone."""
    for path in thermal.glob("thermal_zone*/temp"):
        kind = _text(path.with_name("type"))
        if not _EXCLUDED_DEVICES.match(kind):
            yield _ZONE if _CPU.search(kind) else _BOARD, path, kind or path.parent.name


def _text(path: Path) -> str:
    return read_small_file(path).decode("utf-8", "replace").strip()


def usable(t_c: float) -> bool:
    """Returns whether a temperature reading is physically plausible."""
    return math.isfinite(t_c) and READING_C_MIN <= t_c <= READING_C_MAX


def sensor_reader(sensor: str) -> Thermometer:
    """Returns a reader for the configured sensor. It yields °C, or NaN on a failed read.

    Args:
        sensor: `auto` for the host CPU, a file containing millidegrees (as in hwmon), or a
            directory laid out like `/sys/class`.

    Raises:
        EnergyError: MX1402 if no temperature is available.
    """
    path = Path(sensor)
    if sensor == "auto":
        read = processor_thermometer()
    elif path.is_dir():
        read = processor_thermometer(path)
    else:
        read = Thermometer((HostSensor(sensor, path),))
    if not usable(read()):
        raise EnergyError(
            f"failed to read a temperature from sensor {sensor!r}",
            code="MX1402",
            hint="run `maxwell doctor` to check for sensors; virtual machines often have none",
        )
    return read
