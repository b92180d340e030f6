"""Discovers RAPL zones under `/sys/class/powercap/intel-rapl:*`, on Intel and AMD.

Skips core and uncore zones, because the CPU package zone already includes their energy. Also skips
`psys` if it could include a discrete GPU. A zone under `intel-rapl-mmio` only replaces a missing or
unreadable one. `maxwell.energy.sources.rapl` resolves the remaining overlap.
"""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING, Final, Literal

import msgspec

from maxwell.energy.host_paths import read_attribute

if TYPE_CHECKING:
    from maxwell.energy.host_paths import HostPaths

_DRIVER: Final = "intel-rapl"
# Linux numbers the directories in hexadecimal, and the sockets in zone names in decimal.
_ZONE: Final = re.compile(r"(?P<parent>[a-z-]+:(?P<number>[0-9a-f]+))(?P<part>:[0-9a-f]+)?")
_SOCKET: Final = re.compile(r"package-(\d{1,9})")

type Kind = Literal["psys", "package", "dram"]

# Plausibility limits per domain: above any hardware of 2026, but low enough to detect a reset (262
# kJ in a 100 ms epoch would be 2.6 MW).
_POWER_MW_MAX: Final[dict[Kind, int]] = {
    "psys": 3_000_000,
    "package": 1_000_000,
    "dram": 300_000,
}


class Zone(msgspec.Struct, frozen=True, kw_only=True):
    """A RAPL zone and its energy counter."""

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
    return tuple(zone for zone in expected_zones(host) if zone.read() is not None)


def expected_zones(host: HostPaths) -> tuple[Zone, ...]:
    """Returns the zones that make up the machine's energy, readable or not, sorted by domain."""
    try:
        directories = sorted(host.powercap.iterdir())
    except OSError:
        return ()
    found: dict[str, Zone] = {}
    fallbacks: list[Zone] = []
    for directory in directories:
        if (zone := _zone(directory)) is None:
            continue
        if not directory.name.startswith(f"{_DRIVER}:"):
            fallbacks.append(zone)
            continue
        if zone.domain in found:  # Only the readings can show whether this is the same counter.
            zone = msgspec.structs.replace(zone, domain=f"{zone.domain}@{directory.name}")
        found[zone.domain] = zone
    kinds = {zone.kind for zone in found.values()}
    for zone in fallbacks:
        twin = found.get(zone.domain)
        is_needed = zone.kind not in kinds if twin is None else twin.read() is None
        if is_needed and zone.read() is not None:
            found[zone.domain] = zone
    zones = [*found.values(), *_absent_sockets(host, found)]
    if any(zone.kind == "psys" for zone in zones) and host.has_discrete_gpu():
        zones = [zone for zone in zones if zone.kind != "psys"]
    return tuple(sorted(zones, key=lambda zone: zone.domain))


def _absent_sockets(host: HostPaths, found: dict[str, Zone]) -> list[Zone]:
    """Returns placeholders for the sockets that have no zone, if others have one."""
    covered = {int(match[1]) for domain in found if (match := _SOCKET.match(domain))}
    if not covered or len(sockets := host.socket_ids()) <= len(covered):
        return []
    return [_placeholder(f"package-{socket}", host.powercap) for socket in sockets - covered]


def _placeholder(domain: str, directory: Path) -> Zone:
    """Returns a package zone that can never be read."""
    return Zone(domain=domain, kind="package", counter=directory, modulus_uj=None)


def _zone(directory: Path) -> Zone | None:
    match = _ZONE.fullmatch(directory.name)
    if match is None:
        return None
    name, number = read_attribute(directory / "name"), int(match["number"], 16)
    kind: Kind
    if name.startswith("psys"):
        kind, domain = "psys", f"psys-{number}"
    elif name.startswith("package"):
        kind, domain = "package", name
    elif name == "dram":
        package = read_attribute(directory.parent / match["parent"] / "name") or match["parent"]
        kind, domain = "dram", f"{package}/dram"
    elif not name and not match["part"]:
        return _placeholder(directory.name, directory)
    else:
        return None
    modulus = _read_integer(directory / "max_energy_range_uj")
    return Zone(
        domain=domain, kind=kind, counter=directory / "energy_uj", modulus_uj=modulus or None
    )


def _read_integer(path: Path) -> int | None:
    text = read_attribute(path)
    if not text.isdigit() or len(text) > 20:
        return None
    return int(text)
