"""Numbers the cache domains of all CPUs, including those that have no cell."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.engine.cells.topology import SYSFS_CPUS, ordered_cores

if TYPE_CHECKING:
    from pathlib import Path

ANY_NODE: Final = -1


class Place(NamedTuple):
    """A CPU's cache domain and NUMA node. Domains are numbered in the order of their first CPUs."""

    domain: int
    node: int
    is_online: bool


def read_places(cpu_count: int, root: Path = SYSFS_CPUS) -> list[Place]:
    """Describes each possible CPU. Those with unknown caches form one domain per NUMA node."""
    domains: dict[tuple[int, int], int] = {}
    places = [Place(0, ANY_NODE, is_online=False)] * cpu_count
    online = (cpu for cpu in range(cpu_count) if _is_online(root / f"cpu{cpu}"))
    for cpu, _, cache in sorted(ordered_cores(online, root)):
        links = root.glob(f"cpu{cpu}/node[0-9]*")
        node = next((int(link.name.removeprefix("node")) for link in links), ANY_NODE)
        places[cpu] = Place(domains.setdefault((node, cache), len(domains)), node, is_online=True)
    return places


def _is_online(cpu: Path) -> bool:
    try:
        return (cpu / "online").read_text().strip() == "1"
    except OSError:
        return cpu.exists()  # A CPU that cannot be taken offline has no such file.
