"""This node's identity, lease and heartbeats, and the detection of failed peers.

A heartbeat is a write of the node's row with a random `beat`. Once that row comes back from the
store, the lease lasts `LEASE_MS` from the time of sending. Peers mark a node that stays silent for
longer as `fenced`, and it then rejoins with a new epoch. A row under this name from another boot or
state directory is a `rival`, which must be down or silent for a whole lease before this node joins.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.core.actions import Action, Lease, WriteNode
from maxwell.cluster.core.state_schema import (
    HEARTBEAT_MS,
    LEASE_MS,
    MARGIN_MS,
    OVERHEATED,
    SCHEMA_VERSION,
    NodeRow,
    NodeState,
)
from maxwell.version import __version__

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from random import Random

    from maxwell.cluster.core.attempts import LocalAttempt
    from maxwell.cluster.core.membership import Membership

CLOCK_STEP_MS_MAX: Final = 1_000
"""Maximum elapsed time counted between two clock readings; twice the polling interval.

The limit prevents a suspend of this node from making its peers appear unresponsive.
"""
BEATS_MAX: Final = 86_400_000 // HEARTBEAT_MS
"""A node recognises a day of its own heartbeats in a restored store."""


class LeaseManager:
    """Renews this node's lease to run jobs, and marks peers with expired leases as failed.

    Args:
        node_id: the ID of the node's state directory.
        instance: see `NodeRow.instance`.
        rng: numbers the heartbeats.
        reconnects: returns how often the connection to the store has been replaced.

    Attributes:
        epoch: the lease's generation number, incremented on each rejoin; 0 before registration.
        metrics: the node metrics published with each heartbeat.
        rival: the latest row that another machine or state directory wrote under this name.
        is_duplicate: whether a copy of this node has been seen running. This node then stays out
            of the cluster until it restarts, because its state is outdated.
    """

    def __init__(
        self,
        members: Membership,
        node_id: str,
        instance: str,
        rng: Random,
        reconnects: Callable[[], int],
    ) -> None:
        self._members, self._rng, self._reconnects = members, rng, reconnects
        self._sent_connection = self._confirmed_connection = 0
        """The value of `reconnects` when the latest heartbeat, or confirmed one, was sent."""
        self._name: Final = members.name
        self._id: Final = node_id
        self._instance: Final = instance
        self.epoch = 0
        self.metrics = NodeRow(
            name=self._name, id=node_id, epoch=0, schema_max=SCHEMA_VERSION, version=__version__
        )
        self.is_draining = False
        self.is_shutting_down = False
        self.rival: NodeRow | None = None
        self.is_duplicate = False
        # Whether the store has confirmed a heartbeat, and whether a copy has sent a further one.
        self._has_joined = self._has_rival_renewed = False
        self._pending_heartbeats: dict[int, tuple[int, int]] = {}
        """The send time and the connection of each unconfirmed heartbeat."""
        self._sent_beats: deque[int] = deque(maxlen=BEATS_MAX)
        self._last_heartbeat_ms = -HEARTBEAT_MS
        self._lease_deadline_ms = -1
        self._last_confirmed_ms = 0  # Like the next two fields, a value of `_awake_ms`.
        self._connected_since_ms = 0
        """When the current period of uninterrupted connectivity began."""
        self._heard_ms: dict[str, int] = {}
        """When each node's row last changed, or this node began to watch it."""
        self._watched: set[str] = set()
        self._writing: set[str] = set()
        self._clock_ms = 0  # The latest `now_ms`.
        self._awake_ms = 0
        """Elapsed time in which this node was awake and could receive heartbeats."""

    def on_node_update(self, row: NodeRow, now_ms: int) -> None:
        self._heard_ms[row.name] = self._advance_clock(now_ms)
        if row.name != self._name:
            return
        sent = self._pending_heartbeats.get(row.beat) if row.id == self._id else None
        if sent is None:
            self._check_identity(row)
        elif row.is_up and row.epoch == self.epoch:
            self._confirm(*sent)

    def is_replayed(self, row: NodeRow, revision: int) -> bool:
        """Returns whether a heartbeat that this node has replaced is the newest in the store.

        The store was then restored from a backup, although its revisions have not decreased.
        """
        return (
            row.name == self._name
            and revision > self._members.revisions.get(self._name, revision)
            and row.is_up
            and row.beat not in self._pending_heartbeats
            and row.beat in self._sent_beats
        )

    def _check_identity(self, row: NodeRow) -> None:
        """Handles a row under this node's name that is not one of its pending heartbeats.

        A row from this boot and directory is harmless, unless it is up although this node has
        joined. Any other row becomes the `rival`, which ends the lease. A rival with this node's ID
        is a running copy if it renews after this node has joined, or twice before that.
        """
        # The lock on the state directory proves that an earlier process on it has exited.
        is_same_copy = row.id == self._id and row.instance in ("", self._instance)
        if is_same_copy and not (row.is_up and self._has_joined):
            return
        if row.id == self._id and row.is_up and (self._has_joined or self.rival is not None):
            # One heartbeat that this machine sent before it rebooted may still arrive.
            self.is_duplicate |= self._has_joined or self._has_rival_renewed
            self._has_rival_renewed = True
        self.rival, self._lease_deadline_ms = row, -1

    def _confirm(self, sent_ms: int, connection: int) -> None:
        self._confirmed_connection = connection
        if self._awake_ms - self._last_confirmed_ms > 3 * HEARTBEAT_MS:
            # Restart failure detection: the outage may have affected peers too.
            self._connected_since_ms = self._awake_ms
        self._last_confirmed_ms, self._has_joined = self._awake_ms, True
        self._lease_deadline_ms = sent_ms + LEASE_MS
        self._pending_heartbeats.clear()  # The others expect an older revision.

    def on_rollback(self) -> None:
        """Starts a new epoch, because the store has lost heartbeats."""
        self._writing.clear()
        self._lease_deadline_ms, self._has_joined = -1, False
        self.epoch += 1
        self.rival = None

    def on_write_result(self, action: WriteNode) -> None:
        """Allows the next write to a node's row."""
        self._writing.discard(action.row.name)

    @property
    def has_name_conflict(self) -> bool:
        """Whether another node has this name, or may still hold its lease."""
        rival = self.rival
        if rival is None or not rival.is_up or self._members.nodes.get(self._name) is not rival:
            return self.is_duplicate
        return self.is_duplicate or self.silent_ms(self._name) <= LEASE_MS + MARGIN_MS

    @property
    def awaits_upgrade(self) -> bool:
        """Whether this node may not join, because an outdated peer may still hold a lease."""
        own = self._members.nodes.get(self._name)
        if self._has_joined or (own and own.is_up and not own.is_outdated):
            return False  # Leaving would pause its jobs.
        outdated = self._members.ring.outdated
        return any(self.silent_ms(name) <= LEASE_MS + MARGIN_MS for name in outdated)

    def silent_ms(self, name: str) -> int:
        """Returns for how long this node has listened to a node without seeing its row change."""
        return self._awake_ms - max(self._heard_ms.get(name, 0), self._connected_since_ms)

    def has_lease(self, now_ms: int) -> bool:
        return now_ms < self._lease_deadline_ms

    @property
    def is_store_verified(self) -> bool:
        """Whether a heartbeat on this connection has shown that the store lost no writes."""
        return self._confirmed_connection == self._reconnects()

    @property
    def lease(self) -> Lease:
        return Lease(self.epoch, max(0, self._lease_deadline_ms))

    @property
    def state(self) -> NodeState:
        """The state that this node's next heartbeat reports."""
        return "draining" if self.is_draining or self.metrics.problem else "up"

    @property
    def is_overheated(self) -> bool:
        """Whether this node is evacuating its jobs to protect its hardware."""
        return self.metrics.heat in OVERHEATED

    def request_heartbeat(self) -> None:
        """Schedules a heartbeat for the next reconciliation pass."""
        self._last_heartbeat_ms = -HEARTBEAT_MS

    def leave(self) -> WriteNode | None:
        """Returns the store write that marks this node as having left, if the row is its own."""
        row = self._members.nodes.get(self._name)
        if row is None or row is self.rival or row.epoch != self.epoch:
            return None
        return self._write(replace(row, state="left", jobs=0))

    def remove_node(self, name: str) -> WriteNode:
        row = self._members.nodes[name]
        assert not row.is_up, f"BUG: removing node {name}, which is up"
        return self._write(replace(row, state="left", is_removed=True, jobs=0, heat_at=""))

    def renew(self, now_ms: int, attempts: Iterable[LocalAttempt], actions: list[Action]) -> None:
        """Queues a heartbeat when one is due.

        Starts a new lease epoch if this node's row is missing, outdated or marked as down.
        """
        self._advance_clock(now_ms)
        row = self._members.nodes.get(self._name)
        is_fenced = row is None or row is self.rival or row.epoch != self.epoch or not row.is_up
        if self._name in self._writing or self.has_name_conflict or self.awaits_upgrade:
            return
        if self._sent_connection != self._reconnects():  # `is_store_verified` needs a beat at once.
            self._sent_connection = self._reconnects()
        elif now_ms - self._last_heartbeat_ms < (HEARTBEAT_MS // 4 if is_fenced else HEARTBEAT_MS):
            return
        if is_fenced:
            self.epoch = max(self.epoch, 0 if row is None else row.epoch) + 1
            self._lease_deadline_ms = -1
        heartbeat = replace(
            self.metrics,
            instance=self._instance,
            epoch=self.epoch,
            beat=self._rng.getrandbits(48),
            state=self.state,
            # A drain also waits for the jobs that are starting, or storing their exits.
            jobs=sum(a.state == "running" or bool(self.metrics.drain_deadline) for a in attempts),
        )
        self._last_heartbeat_ms = now_ms
        self._pending_heartbeats[heartbeat.beat] = now_ms, self._sent_connection
        self._sent_beats.append(heartbeat.beat)
        actions.append(self._write(heartbeat))

    def fence_expired(self, actions: list[Action]) -> None:
        """Marks watched peers as failed (`fenced`) after more than a lease without a heartbeat."""
        watched = self._members.ring.watched
        for name in watched:
            if name not in self._watched:
                self._heard_ms[name] = self._awake_ms
            elif self.silent_ms(name) > LEASE_MS + MARGIN_MS and name not in self._writing:
                actions.append(self._write(replace(self._members.nodes[name], state="fenced")))
        self._watched = {*watched}

    def _write(self, row: NodeRow) -> WriteNode:
        self._writing.add(row.name)
        return WriteNode(row, self._members.revisions.get(row.name, 0))

    def _advance_clock(self, now_ms: int) -> int:
        """Advances elapsed time, counting a clock jump or suspend as at most one second."""
        self._awake_ms += min(max(0, now_ms - self._clock_ms), CLOCK_STEP_MS_MAX)
        self._clock_ms = now_ms
        return self._awake_ms
