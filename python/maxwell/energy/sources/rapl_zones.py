"""Discovers RAPL zones under `/sys/class/powercap/intel-rapl:*`, on Intel and AMD.

Skips core and uncore zones, because the CPU package zone already includes their energy. Also skips
the duplicate zones under `intel-rapl-mmio`. `maxwell.energy.sources.rapl` resolves the remaining
overlap.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

import msgspec

if TYPE_CHECKING:
    from maxwell.energy.host_paths import HostPaths

ZONES_MAX: Final = 256
"""Maximum number of RAPL zones to scan, enough for 32 sockets with 8 zones each."""
_ZONE: Final = re.compile(r"(?P<driver>[a-z-]+):(?P<package>\d+)(?::(?P<part>\d+))?")

Kind: TypeAlias = Literal["psys", "package", "dram"]

# Plausibility limits per domain: above any hardware of 2026, but low enough to detect a reset (262
# kJ in a 100 ms epoch would be 2.6 MW).
_POWER_MW_MAX: Final[dict[Kind, int]] = {
    "psys": 3_000_000,
    "package": 1_000_000,
    "dram": 300_000,
}


class Zone(msgspec.Struct, frozen=True, kw_only=True):
    """A RAPL zone with a readable energy counter."""

    domain: str
    """Unique name, such as `package-0` or `package-0/dram`."""
    kind: Kind
    counter: Path
    modulus_uj: int | None

    @property
    def power_max_mw(self) -> int:
        """Maximum plausible power of the zone."""
        return _POWER_MW_MAX[self.kind]

    def read(self) -> int | None:
        """Returns the counter value in µJ, or None if it is unreadable."""
        return _read_integer(self.counter)


def find_zones(host: HostPaths) -> tuple[Zone, ...]:
    """Returns the readable psys, package and DRAM zones, sorted by domain."""
    try:
        directories = sorted(host.powercap.iterdir())[:ZONES_MAX]
    except OSError:
        return ()
    found: dict[str, Zone] = {}
    # `intel-rapl:…` sorts after `intel-rapl-mmio:…`; reading it last lets it win.
    for directory in directories:
        zone = _zone(directory)
        if zone is not None:
            found[zone.domain] = zone
    return tuple(sorted(found.values(), key=lambda zone: zone.domain))


def _zone(directory: Path) -> Zone | None:
    match = _ZONE.fullmatch(directory.name)
    name = _read_text(directory / "name")
    if match is None or name is None or _read_integer(directory / "energy_uj") is None:
        return None
    kind: Kind
    if name.startswith("psys"):
        kind, domain = "psys", f"psys-{match['package']}"
    elif name.startswith("package"):
        kind, domain = "package", name
    elif name == "dram":
        parent = f"{match['driver']}:{match['package']}"
        package = _read_text(directory.parent / parent / "name") or f"package-{match['package']}"
        kind, domain = "dram", f"{package}/dram"
    else:
        return None
    modulus = _read_integer(directory / "max_energy_range_uj")
    return Zone(
        domain=domain, kind=kind, counter=directory / "energy_uj", modulus_uj=modulus or None
    )


def _read_text(path: Path) -> str | None:
    try:
        return path.read_text(encoding="ascii").strip()
    except (OSError, UnicodeDecodeError):
        return None


def _read_integer(path: Path) -> int | None:
    text = _read_text(path)
    if text is None or not text.isdigit() or len(text) > 20:
        return None
    return int(text)
