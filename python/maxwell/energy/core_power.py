"""Estimates the power of a busy CPU on machines without energy counters.

The table holds the median of (full load − idle) per hardware thread for each server generation. It
is derived from 542 SPECpower_ssj2008 results, published by the Standard Performance Evaluation
Corporation and collected by Cloud Carbon Footprint. docs/design/energy.md gives its accuracy.
"""

from __future__ import annotations

import os
from contextlib import suppress
from functools import cache
from typing import Final, NamedTuple

import msgspec

from maxwell.energy.host_paths import HostPaths
from maxwell.errors import ConfigError
from maxwell.units import parse_power_mw

CORE_POWER_VARIABLE: Final = "MAXWELL_CORE_POWER"
"""Environment variable that replaces the estimate, to get equal bills on all processors."""
MODELLED_INTERVAL_PPM: Final = 400_000
"""±40 %: assumed uncertainty of a core power that the user has set."""
LIGHT_LOAD_MW: Final = (6_000, 20_000)
"""Power per busy thread with up to a quarter of the threads busy, in CodeCarbon's recordings of
four machines. `tools/check_core_power.py` derives it.
"""
_PPM: Final = 1_000_000


class CorePower(msgspec.Struct, frozen=True):
    """The assumed power of one busy CPU above idle."""

    power_mw: int
    interval_ppm: int
    """Relative half-width of the uncertainty interval; see `range_mw`."""
    origin: str
    """A short phrase that says where the value comes from."""

    @classmethod
    def estimate(cls, power_mw: int, origin: str) -> CorePower:
        """Returns a full-load estimate whose uncertainty also covers a lightly loaded machine."""
        factor = max(2, -(-LIGHT_LOAD_MW[1] // power_mw))
        return cls(power_mw, (factor - 1) * _PPM, origin)

    @property
    def range_mw(self) -> tuple[int, int]:
        """The bounds of the true power. From 100 %, the interval is a factor in both directions."""
        upper_ppm = _PPM + self.interval_ppm
        high_mw = self.power_mw * upper_ppm // _PPM
        if self.interval_ppm < _PPM:
            return 2 * self.power_mw - high_mw, high_mw
        return self.power_mw * _PPM // upper_ppm, high_mw

    @property
    def description(self) -> str:
        """The origin and, for an estimate, the power to expect at light load."""
        if self.interval_ppm < _PPM:
            return self.origin
        low_w, high_w = (power_mw // 1_000 for power_mw in LIGHT_LOAD_MW)
        return f"{self.origin}; lightly loaded machines use {low_w} to {high_w} W"


class _Generation(NamedTuple):
    name: str
    vendor: str
    family: int
    models: tuple[int, ...] | range
    thread_power_mw: int
    threads_per_core: int = 2


_AMD: Final = "AuthenticAMD"
_INTEL: Final = "GenuineIntel"
# Keyed by CPUID, because a virtual machine's processor name may be just "AMD EPYC".
_GENERATIONS: Final = (
    _Generation("AMD EPYC Naples", _AMD, 0x17, (0x01,), 1_700),
    _Generation("AMD EPYC Rome", _AMD, 0x17, (0x31,), 1_200),
    _Generation("AMD EPYC Milan", _AMD, 0x19, (0x00, 0x01), 1_500),
    _Generation("AMD EPYC Genoa", _AMD, 0x19, (0x10, 0x11), 1_600),
    _Generation("AMD EPYC Bergamo", _AMD, 0x19, range(0xA0, 0xB0), 1_600),
    _Generation("AMD EPYC Turin", _AMD, 0x1A, (0x00, 0x01, 0x02, 0x10, 0x11), 1_200),
    _Generation("Intel Xeon Skylake or Cascade Lake", _INTEL, 6, (0x55,), 3_500),
    _Generation("Intel Xeon Ice Lake", _INTEL, 6, (0x6A, 0x6C), 3_200),
    _Generation("Intel Xeon Sapphire Rapids", _INTEL, 6, (0x8F,), 3_300),
    _Generation("Intel Xeon Emerald Rapids", _INTEL, 6, (0xCF,), 3_300),
    _Generation("Intel Xeon Granite Rapids", _INTEL, 6, (0xAD, 0xAE), 1_900),
    _Generation("Intel Xeon Sierra Forest", _INTEL, 6, (0xAF,), 1_700, threads_per_core=1),
)
UNKNOWN_PROCESSOR: Final = CorePower.estimate(2_800, "median of server processors")

_node_core_power: CorePower | None = None


def default_core_power() -> CorePower:
    """Returns the power to assume if it is neither measured nor set with `core_power`.

    Raises:
        ConfigError: MX1004 to MX1006 if `MAXWELL_CORE_POWER` is invalid.
    """
    if text := os.environ.get(CORE_POWER_VARIABLE):
        power_mw = parse_power_mw(text, what=CORE_POWER_VARIABLE)
        if not power_mw:
            raise ConfigError(
                f"{CORE_POWER_VARIABLE}: must be above zero",
                code="MX1006",
                hint="use a positive power, such as 5W",
            )
        return CorePower(power_mw, MODELLED_INTERVAL_PPM, "assumed, not measured")
    return _node_core_power or processor_core_power(HostPaths())


def set_node_core_power(power: CorePower) -> None:
    """Replaces the processor's estimate in this process with the value that a daemon has stored."""
    global _node_core_power
    _node_core_power = power


@cache
def processor_core_power(host: HostPaths) -> CorePower:
    """Looks up the host's processor generation."""
    cpu = _first_cpu(host)
    for generation in _GENERATIONS:
        if (
            cpu.get("vendor_id") == generation.vendor
            and cpu.get("cpu family") == str(generation.family)
            and cpu.get("model") in [*map(str, generation.models)]
        ):
            break
    else:
        return UNKNOWN_PROCESSOR
    origin = f"typical of {generation.name}"
    # A hypervisor can hide sibling threads. A thread draws twice as much if its sibling is idle.
    may_share_core = generation.threads_per_core > 1 and (
        cpu.get("siblings") != cpu.get("cpu cores") or "hypervisor" in cpu.get("flags", "").split()
    )
    threads = 1 if may_share_core else generation.threads_per_core
    return CorePower.estimate(generation.thread_power_mw * threads, origin)


def _first_cpu(host: HostPaths) -> dict[str, str]:
    """Returns the first entry of `/proc/cpuinfo`. Reading all of them is slow on large hosts."""
    fields: dict[str, str] = {}
    with suppress(OSError), (host.procfs / "cpuinfo").open(errors="replace") as file:
        for line in file:
            key, colon, value = line.partition(":")
            if not colon:
                break
            fields[key.strip()] = value.strip()
    return fields
