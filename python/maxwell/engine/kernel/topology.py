"""Reads which CPUs share a last-level cache, for the kernel scheduler."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

CPU_DIRECTORY: Final = Path("/sys/devices/system/cpu")
ANY_NODE: Final = -1


class Place(NamedTuple):
    """A CPU's cache domain and NUMA node. Domains are numbered in the order of their first CPUs."""

    domain: int
    node: int
    is_online: bool


def read_places(cpu_count: int, directory: Path = CPU_DIRECTORY) -> list[Place]:
    """Describes each possible CPU. Those with unknown caches form one domain per NUMA node."""
    domains: dict[tuple[int, str], int] = {}
    places: list[Place] = []
    for cpu in range(cpu_count):
        path = directory / f"cpu{cpu}"
        node = next((int(link.name[4:]) for link in path.glob("node[0-9]*")), ANY_NODE)
        # A CPU that cannot be taken offline has no `online` file.
        if path.exists() and _read(path / "online") != "0":
            domain = domains.setdefault((node, _last_level_cache(path)), len(domains))
            places.append(Place(domain, node, is_online=True))
        else:
            places.append(Place(0, ANY_NODE, is_online=False))
    return places


def _last_level_cache(cpu: Path) -> str:
    """Returns the list of the CPUs that share it, or an empty string."""
    caches = cpu.glob("cache/index*")
    levels = ((_read(cache / "level"), _read(cache / "shared_cpu_list")) for cache in caches)
    return max(levels, default=("", ""))[1]


def _read(path: Path) -> str:
    with suppress(OSError):
        return path.read_text().strip()
    return ""
