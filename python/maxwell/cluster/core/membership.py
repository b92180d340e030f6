"""A node's view of the cluster's members, and of its place among them.

The nodes that are up form a ring in name order. A node receives the heartbeats of the next few
nodes, its group. From all others it receives only announcements, which report a change of state.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.core.state_schema import SCHEMA_VERSION

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.cluster.core.state_schema import JobRow, NodeRow

GROUP_SIZE: Final = 8
"""The number of peers that a node watches. As many consecutive failures are detected at once."""


def announced_part(row: NodeRow) -> NodeRow:
    """Returns a node's row without the fields that only its watchers need."""
    return replace(
        row, beat=0, price_ppm=0, headroom_mw=0, power_mw=0, jobs=0, temperature_c=None, bound=()
    )


class Ring:
    """The roles that follow from the members' announced states, as node `name` sees them.

    Attributes:
        outdated: the peers that are up, but older than the previous release. They are watched,
            but have no role; see `outdated_peers`.
        schema: the newest schema version that every node in `up` supports.
        up: the nodes that are up and not outdated, including this one, in name order.
        group: the next `GROUP_SIZE` of them after this node.
        watched: the peers whose heartbeats this node receives.
        homes: the home nodes whose jobs this node queues and restarts; see `coordinator_of`.
    """

    def __init__(self, name: str, nodes: Mapping[str, NodeRow]) -> None:
        live = [row for row in nodes.values() if row.is_up]
        # This node's own row is from its previous release until its first heartbeat.
        peers = [row for row in live if row.name != name]
        self.outdated: Final = sorted(row.name for row in peers if row.is_outdated)
        versions = [row.schema_max for row in peers if not row.is_outdated]
        self.schema: Final = min([SCHEMA_VERSION, *versions])
        rows = [row for row in live if row.name not in self.outdated]
        self.up: Final = sorted(row.name for row in rows)
        self._up = frozenset(self.up)
        self._sick = frozenset(row.name for row in rows if row.problem)  # They take no work.
        self._older = {row.name: row.schema_max for row in rows if row.schema_max < SCHEMA_VERSION}
        self._holders = {home: row.name for row in rows for home in row.adopted}
        self.group: Final = self._after(name, GROUP_SIZE)
        self.watched: Final = self.group + self.outdated
        candidates = {name, *self._holders, *(nodes.keys() - self._up)}
        self.homes: Final = frozenset(h for h in candidates if self.coordinator_of(h) == name)

    def is_up(self, node: str) -> bool:
        return node in self._up

    def successor_of(self, node: str) -> str:
        """Returns the next node that is up, or an empty string."""
        return next(iter(self._after(node, 1)), "")

    def healthy_successor_of(self, node: str) -> str:
        """Returns the next node that is up and has no problem, or an empty string."""
        following = self._after(node, len(self._sick) + 1)
        return next((name for name in following if name not in self._sick), "")

    def adopter_of(self, home: str, schema: int) -> str:
        """Returns the next node that is up and supports a schema, preferably a healthy one."""
        older = {name for name, version in self._older.items() if version < schema}
        following = self._after(home, len(self._sick) + len(older) + 1)
        able = (name for name in following if name not in older)
        return min(able, key=lambda name: name in self._sick, default="")

    def holder_of(self, home: str) -> str:
        """Returns the node that holds the accounts that were opened on `home`."""
        return self._holders.get(home, home)

    def coordinator_of(self, home: str) -> str:
        """Returns the node that queues a home node's jobs, and restarts those of failed nodes."""
        holder = self.holder_of(home)
        return holder if holder in self._up or holder in self.outdated else self.successor_of(home)

    def involved_in(self, row: JobRow) -> set[str]:
        """Returns the nodes that must learn of every change to a job's row."""
        nodes = {row.home, self.coordinator_of(row.home), row.node, row.origin, row.superseded_on}
        nodes.update(attempt.node for attempt in row.lives)
        if row.vm_checkpoint is not None:
            nodes.update(row.vm_checkpoint.holders)
        return nodes

    def _after(self, node: str, count: int) -> list[str]:
        start = bisect_right(self.up, node)
        count = min(count, len(self.up) - (node in self._up))
        return [self.up[(start + step) % len(self.up)] for step in range(count)]


class Membership:
    """Caches the row of every node. Only the load of watched peers is current.

    Attributes:
        nodes: node rows, by name.
        revisions: the store revision of each of those rows.
        name_claims: the watched node that has reserved each name for a pinned process.
        changes: counts the updates that changed more than a node's load.
    """

    def __init__(self, name: str) -> None:
        self.name: Final = name
        self.nodes: Final[dict[str, NodeRow]] = {}
        self.revisions: Final[dict[str, int]] = {}
        self.name_claims: Final[dict[str, str]] = {}
        self.changes = 0
        self._ring: Ring | None = None

    @property
    def ring(self) -> Ring:
        if self._ring is None:
            self._ring = Ring(self.name, self.nodes)
        return self._ring

    def update(self, row: NodeRow, revision: int) -> bool:
        """Stores a node's row, and returns whether it was newer than the cached one."""
        if self.revisions.get(row.name, -1) >= revision:
            return False
        before = self.nodes.get(row.name)
        self.nodes[row.name], self.revisions[row.name] = row, revision
        # Free cards are announced, so that any node can offer a job for them, but change no role.
        known = before and replace(before, free_gpus=row.free_gpus)
        if known is None or announced_part(known) != announced_part(row):
            self._ring = None
            self.changes += 1
        names = {*(row.bound or ())} if row.is_up else set[str]()
        for name in {*(before.bound or () if before else ())} - names:
            if self.name_claims.get(name) == row.name:
                del self.name_claims[name]
        for name in names:
            if not self.claim_of(name):
                self.name_claims[name] = row.name
        return True

    def coordinates(self, row: JobRow) -> bool:
        """Returns whether this node is a job's coordinator; see `Ring.coordinator_of`."""
        return self.ring.coordinator_of(row.home) == self.name

    def claim_of(self, name: str) -> str:
        """Returns the node whose current heartbeat claims a name, or an empty string."""
        node = self.name_claims.get(name, "")
        return node if node == self.name or node in self.ring.watched else ""

    def clear(self) -> None:
        """Forgets all nodes, after a rollback of the store."""
        self.nodes.clear()
        self.revisions.clear()
        self.name_claims.clear()
        self._ring = None
