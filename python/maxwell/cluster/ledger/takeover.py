"""Decides which ledgers this node should hold.

Each node is the *home* of one ledger, which it calls `OWN`. `Holdings.held` has the ledgers in the
engine, and `Holdings.heads` those that it has verified against NATS. A `Head` names the current
holder of a ledger's replica, and `is_home` unless a peer has adopted it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.core.health import HANDOVER_MS
from maxwell.cluster.ledger.store import LEDGER_SCHEMAS
from maxwell.node.rpc.ledger_messages import OWN, SetHolding

if TYPE_CHECKING:
    from maxwell.cluster.core.reconciler import Reconciler
    from maxwell.cluster.ledger.holdings import Holdings
    from maxwell.cluster.ledger.store import Head
    from maxwell.util.clock import Clock

RESTART_S: Final = 30.0
"""How long a node that shut down keeps its ledgers, so that a restart does not move them."""
RECHECK_S: Final = 30.0
"""Interval between searches for the ledger of a node that seems to have none."""


class Takeover:
    """Adopts the ledgers of the nodes that this node succeeds, and returns them.

    A node with a lasting problem gives its ledgers up, and is then treated as if it were cut off.

    Attributes:
        has_yielded: whether this node leaves its own ledger to a peer because of a problem.
    """

    def __init__(self, reconciler: Reconciler, holdings: Holdings, clock: Clock) -> None:
        self.has_yielded = False
        self._clock = clock
        self._reconciler = reconciler
        self._holdings = holdings
        self._absent_since_s: dict[str, tuple[int, float]] = {}  # See `_absent_s`.
        self._next_check_s: dict[str, float] = {}  # By home; see `RECHECK_S`.

    async def verify(self) -> None:
        """Compares each ledger in the engine with its head, unless that was done in this epoch.

        An older replica gets a new snapshot. If the replica is newer, an adopted ledger is dropped,
        and this node's own is imported once no peer holds it.
        """
        holdings, name = self._holdings, self._reconciler.name
        await holdings.confirm_move()
        self.has_yielded &= self._can_yield
        # `OWN` is the empty name, and so comes last.
        for home in sorted(holdings.held.keys() - holdings.heads.keys(), reverse=True):
            if home == OWN and self.has_yielded:
                continue
            head = await holdings.store.head(holdings.key_of(home))
            if home == OWN and self._can_yield and head.revision and not head.is_home:
                self.has_yielded = True
            elif holdings.is_current(home, head):
                # After a NATS rollback, the head may not show an adopter yet.
                if home != OWN or self._reconciler.holder_of(name) == name:
                    await holdings.resume(home, head)
            elif home != OWN:
                await holdings.discard(home)
            elif head.is_home or self._is_vacant(head, grace_s=0) or self._has_forgotten(head):
                await holdings.claim(OWN, head)

    async def rebalance(self) -> None:
        """Gives up, returns and adopts ledgers, in that order.

        A node with a lasting problem gives up its own. Adopted ledgers are released for the same
        reason, or because their home is back. Last, the vacant ones of absent nodes are claimed.
        """
        holdings, reconciler = self._holdings, self._reconciler
        nodes, now_ms = reconciler.nodes, self._clock.boot_ns() // 1_000_000
        must_yield = self._can_yield and reconciler.health.problem_ms(now_ms) >= HANDOVER_MS
        if must_yield and OWN in holdings.heads and self._has_healthy_adopter(holdings.heads[OWN]):
            await holdings.give_up_own()
            self.has_yielded = True
        for home in sorted(holdings.heads.keys() - {OWN}):
            ours = holdings.held[home]
            head = holdings.heads[home]
            is_yielding = (must_yield or self.has_yielded) and self._has_healthy_adopter(head)
            if is_yielding or self._is_back(home, head.version.schema):
                await holdings.release(home)
            elif home in nodes and nodes[home].is_removed and not ours.is_removed:
                await holdings.request(SetHolding(home, replace(ours, is_removed=True)))
        absent = (node for node in nodes.values() if node.problem or not node.is_up)
        down = {home for node in absent for home in (node.name, *node.adopted)}
        for home in sorted(down - holdings.held.keys() - {reconciler.name}):
            if (
                self._clock.monotonic_s() < self._next_check_s.get(home, 0)
                or reconciler.holder_of(home) not in (home, reconciler.name)
                or not any(self._is_heir(home, schema) for schema in LEDGER_SCHEMAS)
            ):
                continue
            head = await holdings.store.head(home)
            if not head.revision:
                self._next_check_s[home] = self._clock.monotonic_s() + RECHECK_S
            elif not self._is_heir(home, head.version.schema):
                continue
            elif self._is_vacant(head, grace_s=RESTART_S) or self._has_forgotten(head, home):
                await holdings.claim(
                    home, head, is_removed=home in nodes and nodes[home].is_removed
                )

    @property
    def _can_yield(self) -> bool:
        """Whether this node has a problem, and a peer would take its ledgers."""
        reconciler = self._reconciler
        return bool(reconciler.metrics.problem and reconciler.healthy_successor_of(reconciler.name))

    def _has_healthy_adopter(self, head: Head) -> bool:
        reconciler = self._reconciler
        peer = reconciler.membership.ring.adopter_of(reconciler.name, head.version.schema)
        return bool(peer) and not reconciler.nodes[peer].problem

    def _is_heir(self, home: str, schema: int) -> bool:
        """Returns whether this node should adopt a vacant ledger, if that needs `schema`."""
        adopter = self._reconciler.membership.ring.adopter_of(home, schema)
        return adopter == self._reconciler.name and not self._is_back(home, schema)

    def _is_back(self, home: str, schema: int) -> bool:
        """Returns whether a home's state directory is in the cluster, under any name, and fit."""
        nodes = self._reconciler.nodes
        return home in nodes and any(
            node.is_up and node.id == nodes[home].id and node.schema_max >= schema
            for node in nodes.values()
            if not (node.problem and self._reconciler.healthy_successor_of(node.name))
        )

    def _is_vacant(self, head: Head, *, grace_s: float) -> bool:
        """Returns whether a ledger's holder has released it or has lost its lease."""
        if head.holder in ("", self._reconciler.name):
            return True
        node = self._reconciler.nodes.get(head.holder)
        if node is None:
            return self._absent_s(head) >= RESTART_S
        if node.is_up or node.epoch < head.epoch:  # A lower epoch means that its row is outdated.
            return False
        return node.state == "fenced" or node.is_removed or self._absent_s(head) >= grace_s

    def _has_forgotten(self, head: Head, home: str = OWN) -> bool:
        """Returns whether an adopter is up without the ledger, as after the loss of its state."""
        node = self._reconciler.nodes.get(head.holder)
        if head.is_home or node is None or not node.is_up:
            return False
        return self._holdings.key_of(home) not in node.adopted and self._absent_s(head) >= RESTART_S

    def _absent_s(self, head: Head) -> float:
        """Returns the time since the holder of an unchanged head was first found absent."""
        seen = self._absent_since_s.get(head.lineage)
        if seen is None or seen[0] != head.revision:
            seen = self._absent_since_s[head.lineage] = head.revision, self._clock.monotonic_s()
        return self._clock.monotonic_s() - seen[1]
