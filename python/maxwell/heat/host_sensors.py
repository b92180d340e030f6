"""Discovers the host's CPU temperature sensors for `sensor = "auto"`.

Sensors are ranked by their kernel driver names and labels:

1. CPU package or die: `Package id N` (coretemp), `Tdie` (k10temp).
2. Other CPU driver inputs: cores, chiplets (`TccdN`) and AMD's `Tctl`. Where `Tctl` has an offset
   from the die, the driver also reports `Tdie`.
3. Chips and thermal zones with a CPU-like name.
4. Motherboard inputs with a CPU-like label.
5. Inputs without a chip name, which occur in directories that users write.

Other inputs, such as `acpitz`, may not follow the CPU, and are used only if the user names them.
Disks and expansion cards are never read, because polling can keep them awake. Channels with
`_fault` set or an implausible value are ignored.
"""

from __future__ import annotations

import math
import re
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.config.schema import TRIP_C_DEFAULT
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
LIMIT_C_MIN: Final = 60.0
"""The lowest plausible limit of a CPU. Unprogrammed limits read 0 °C or less."""

_PACKAGE, _PROCESSOR, _CHIP, _ZONE, _LABELLED, _UNNAMED, _IGNORED = range(7)
_DRIVERS: Final = frozenset({"coretemp", "k10temp", "k8temp", "zenpower", "via_cputemp"})
_CPU: Final = re.compile(
    r"cpu|x86_pkg|soc|cluster|(big|little)_?core|xgene|peci|tsi\d", re.IGNORECASE
)
_NOT_A_CPU: Final = re.compile(r"dimm|vrm|tcontrol|tthrottle|tjmax", re.IGNORECASE)
"""Memory, voltage regulators, and the constant thresholds that PECI drivers report as inputs."""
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
    limit_c: float | None = None
    """The critical temperature, if the sensor reports a plausible one."""

    def read(self) -> float:
        """Returns the temperature in °C, or NaN if it is unreadable or flagged as faulty."""
        if self.path.name.startswith("temp") and self.path.name.endswith("_input"):
            fault = self.path.with_name(f"{self.path.name.removesuffix('input')}fault")
            if read_sensor(fault) > 0:
                return math.nan
        return read_sensor(self.path)


class Thermometer:
    """Reads a set of sensors.

    Args:
        rank: the sensors' rank, lowest first; None if the user named them.
        ignored: unreadable packages, or the devices that were found if there are no sensors.
    """

    def __init__(
        self,
        sensors: tuple[HostSensor, ...],
        *,
        rank: int | None = None,
        ignored: tuple[str, ...] = (),
    ) -> None:
        self.sensors = sensors
        self.rank = rank
        self.ignored = ignored
        self.limit_c = min((s.limit_c for s in sensors if s.limit_c), default=None)
        """The lowest reported limit, which also applies to the sensors that report none."""

    @property
    def name(self) -> str:
        """Display name, such as `coretemp Package id 0 and 1 more`."""
        if not self.sensors:
            return "none"
        more = len(self.sensors) - 1
        return self.sensors[0].name + (f" and {more} more" if more else "")

    @property
    def has_cpu_driver(self) -> bool:
        return self.rank in (_PACKAGE, _PROCESSOR)

    def __call__(self) -> float:
        """Returns the highest temperature in °C, or NaN if no sensor is readable."""
        return max((t_c for t_c, _ in self._readings()), default=math.nan)

    def nearest_limit(self) -> tuple[float, float]:
        """Returns the temperature and the limit, in °C, of the sensor with the least margin."""
        unreadable = (math.nan, self.limit_c or TRIP_C_DEFAULT)
        return min(self._readings(), key=lambda pair: pair[1] - pair[0], default=unreadable)

    def _readings(self) -> list[tuple[float, float]]:
        pairs = [(s.read(), s.limit_c or self.limit_c or TRIP_C_DEFAULT) for s in self.sensors]
        plausible = [pair for pair in pairs if READING_C_MIN <= pair[0] < PROCESSOR_C_MAX]
        return plausible or [pair for pair in pairs if math.isfinite(pair[0])]

    def warning(self, trip_c: int | None = None) -> str | None:
        """Describes any doubt about the sensors or their limit, given the configured limit."""
        if not self.sensors:
            ignored = f" (ignored: {', '.join(self.ignored)})" if self.ignored else ""
            return (
                f"no CPU temperature sensor found{ignored}, so thermal control is inactive; load "
                "the CPU's sensor driver, or set `sensor` under [heat] to a sensor file"
            )
        doubts: list[str] = []
        if self.ignored:
            doubts.append(f"does not cover every socket ({', '.join(self.ignored)})")
        if self.rank == _LABELLED:
            doubts.append("is a motherboard sensor, which may read lower than the CPU")
        if trip_c is None and self.limit_c is None:
            doubts.append(
                f"reports no usable limit; assuming {TRIP_C_DEFAULT} °C (to change it, set `trip` "
                "under [heat], and `reference` 25 lower)"
            )
        elif trip_c is not None and self.limit_c is not None and trip_c > self.limit_c:
            doubts.append(f"has a limit of {self.limit_c:.0f} °C, below `trip` ({trip_c} °C)")
        return f"temperature sensor {self.name} {', and '.join(doubts)}" if doubts else None

    def supersedes(self, other: Thermometer) -> bool:
        """Returns whether this selection should replace an earlier one.

        A better (lower) rank does, and an equal one unless it has fewer sensors than a working set.
        A worse rank replaces a failed set only if it is a CPU driver's; others would mask a fault.
        """
        if self.rank is None or other.rank is None or self.sensors == other.sensors:
            return False
        if self.rank < other.rank:
            return True
        if usable(other()):
            return self.rank == other.rank and len(self.sensors) >= len(other.sensors)
        return self.rank == other.rank or self.has_cpu_driver


def processor_thermometer(classes: Path = SYS_CLASS) -> Thermometer:
    """Returns a reader for the best available CPU sensors; it reads NaN if none exist.

    Args:
        classes: a directory containing `hwmon` and `thermal`, like `/sys/class`.
    """
    found = sorted(
        [*_inputs(classes / "hwmon"), *_zones(classes / "thermal")],
        key=lambda each: (each[0], len(str(each[1])), each[1]),  # temp2 precedes temp10.
    )[:SENSORS_MAX]
    for rank in range(_IGNORED):
        # A motherboard's limits are alarm thresholds that say nothing about the CPU.
        candidates = [
            HostSensor(name, path, None if rank == _LABELLED else _limit_c(path))
            for at, path, name in found
            if at == rank
        ]
        candidates.sort(key=lambda sensor: sensor.limit_c is None)  # The first names the set.
        usable = tuple(s for s in candidates if READING_C_MIN <= s.read() < PROCESSOR_C_MAX)
        if usable:
            lost = tuple(f"unreadable {s.name}" for s in candidates if s not in usable)
            return Thermometer(usable, rank=rank, ignored=lost if rank == _PACKAGE else ())
    ignored = {name if at == _IGNORED else f"unreadable {name}" for at, _, name in found}
    return Thermometer((), rank=_IGNORED, ignored=tuple(sorted(ignored)))


def _inputs(hwmon: Path) -> Iterator[tuple[int, Path, str]]:
    """Yields the rank, path and name of each hwmon input."""
    for path in _glob(hwmon, "*/temp*_input"):
        chip = _text(path.with_name("name"))
        label = _text(path.with_name(f"{path.name.removesuffix('input')}label"))
        name = " ".join((chip or path.parent.name, label or path.name)).strip()
        rank = _rank(chip, label)
        if rank != _UNNAMED or usable(read_sensor(path)):
            yield rank, path, chip if rank == _IGNORED else name


def _rank(chip: str, label: str) -> int:
    if chip in _DRIVERS:
        return _PACKAGE if re.search(r"Package id|Physical id|Tdie", label) else _PROCESSOR
    if _EXCLUDED_DEVICES.match(chip):
        return _IGNORED
    if _CPU.search(chip):
        return _IGNORED if _NOT_A_CPU.search(f"{chip} {label}") else _CHIP
    if _CPU.search(label) and not _NOT_A_CPU.search(label):
        return _LABELLED
    return _IGNORED if chip else _UNNAMED


def _zones(thermal: Path) -> Iterator[tuple[int, Path, str]]:
    """Yields the rank, path and name of each thermal zone."""
    for path in _glob(thermal, "thermal_zone*/temp"):
        kind = _text(path.with_name("type"))
        yield max(_ZONE, _rank(kind, "")), path, kind or path.parent.name


def _limit_c(path: Path) -> float | None:
    """Returns the critical temperature of an hwmon input or a thermal zone, if it is plausible.

    `tempN_max` is no substitute: k10temp reports a constant 70 °C there.
    """
    files: list[Path] = []
    if path.name.endswith("_input"):
        files = [path.with_name(f"{path.name.removesuffix('input')}crit")]
    elif path.name == "temp":
        files = [
            kind.with_name(f"{kind.name.removesuffix('type')}temp")
            for kind in _glob(path.parent, "trip_point_*_type")
            if _text(kind) == "critical"
        ]
    limits = map(read_sensor, files)
    return min((t_c for t_c in limits if LIMIT_C_MIN <= t_c <= PROCESSOR_C_MAX), default=None)


def _glob(directory: Path, pattern: str) -> list[Path]:
    try:
        return list(directory.glob(pattern))
    except OSError:  # A driver was unloaded during the search.
        return []


def _text(path: Path) -> str:
    return read_small_file(path).decode("utf-8", "replace").strip()


def usable(t_c: float) -> bool:
    """Returns whether a temperature reading is physically plausible."""
    return math.isfinite(t_c) and READING_C_MIN <= t_c <= READING_C_MAX


def sensor_reader(sensor: str, *, is_required: bool = True) -> Thermometer:
    """Returns a reader for the configured sensor. It yields °C, or NaN on a failed read.

    Args:
        sensor: `auto` for the host CPU, a file containing millidegrees (as in hwmon), or a
            directory laid out like `/sys/class`.
        is_required: whether a host or directory without sensors of any kind is an error. One with
            other sensors never is, because the CPU's driver may load later.

    Raises:
        EnergyError: MX1402 if no temperature is available.
    """
    path = Path(sensor)
    if sensor == "auto":
        read = processor_thermometer(SYS_CLASS)
    elif path.is_dir():
        read = processor_thermometer(path)
    else:
        read = Thermometer((HostSensor(sensor, path, _limit_c(path)),))
    can_wait = read.rank is not None and (bool(read.ignored) or not is_required)
    if not can_wait and not usable(read()):
        raise EnergyError(
            f"failed to read a temperature from sensor {sensor!r}",
            code="MX1402",
            hint="run `maxwell doctor` to check for sensors; virtual machines often have none",
        )
    return read
