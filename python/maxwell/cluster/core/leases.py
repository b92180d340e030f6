"""Node leases, heartbeats and failure detection."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from maxwell.cluster.core.actions import Action, Lease, WriteJob, WriteNode
from maxwell.cluster.core.state_cache import ClusterState, ObservedRevision
from maxwell.cluster.core.state_schema import (
    HEARTBEAT_MS,
    LEASE_MS,
    MARGIN_MS,
    OVERHEATED,
    SCHEMA_VERSION,
    NodeRow,
)
from maxwell.version import __version__


class LeaseManager(ClusterState):
    """Renews this node's lease to run jobs, and marks peers with expired leases as failed.

    Args:
        name: the node name.
        node_id: the ID of the node's state directory.

    Attributes:
        epoch: the lease's generation number, incremented on each rejoin; 0 before registration.
        has_name_conflict: whether another node has this name.
    """

    def __init__(self, name: str, node_id: str) -> None:
        super().__init__(name)
        self._id: Final = node_id
        self.epoch = 0
        self.has_name_conflict = False
        self.metrics = NodeRow(
            name=name, id=node_id, epoch=0, schema_max=SCHEMA_VERSION, version=__version__
        )
        """The node metrics published with each heartbeat."""
        self.is_draining = False
        self.is_shutting_down = False
        self._assigned: dict[str, int] = {}
        """The number of jobs assigned to each node since its last heartbeat."""
        self._pending_heartbeats: dict[tuple[int, int], int] = {}
        """Send times of unconfirmed heartbeats."""
        self._heartbeat_sequence = 0
        self._last_heartbeat_ms = -HEARTBEAT_MS
        self._lease_deadline_ms = -1
        self._last_confirmed_ms = 0
        self._connected_since_ms = 0
        """When the current period of uninterrupted connectivity began."""
        self._recovery_until_ms = -1
        """Job assignment is suspended until this time, so that peers can restore lost rows."""

    def on_node_update(self, row: NodeRow, revision: int, now_ms: int) -> None:
        """Updates the cached status of a node after it changed in the cluster store."""
        seen = self._node_revisions.get(row.name)
        if seen is not None and seen.revision >= revision:
            return
        self._node_revisions[row.name] = ObservedRevision(revision, self._advance_clock(now_ms))
        before = self.nodes.get(row.name)
        self.nodes[row.name] = row
        self._update_name_claims(row, revision)
        self._assigned.pop(row.name, None)
        if row.name == self.name:
            self._on_own_update(row, now_ms)
        elif before is None or (before.state, before.epoch) != (row.state, row.epoch):
            self._dirty.update(name for name, job in self.jobs.items() if job.node == row.name)

    def _on_own_update(self, row: NodeRow, now_ms: int) -> None:
        if row.id != self._id:
            # A name can be reused once its node has left or been fenced.
            self.has_name_conflict = row.is_up
            self._lease_deadline_ms = -1
            return
        sent_ms = self._pending_heartbeats.pop((row.epoch, row.beat), None)
        if row.epoch != self.epoch or not row.is_up or sent_ms is None:
            return
        if sent_ms + LEASE_MS > self._lease_deadline_ms:
            if now_ms >= self._lease_deadline_ms:
                self._dirty.update(self.attempts)
            if self._awake_ms - self._last_confirmed_ms > 3 * HEARTBEAT_MS:
                # Restart failure detection: the outage may have affected peers too.
                self._connected_since_ms = self._awake_ms
            self._last_confirmed_ms = self._awake_ms
            self._lease_deadline_ms = sent_ms + LEASE_MS
        self._pending_heartbeats = {
            key: at for key, at in self._pending_heartbeats.items() if key[0] == self.epoch
        }

    def on_rollback(self, now_ms: int) -> None:
        """Handles a JetStream rollback, such as a restored backup or a wiped store.

        Cached job rows that are newer than the store's are written back to the store. Job
        assignment is suspended meanwhile.
        """
        self._rows_to_restore = dict(self.jobs)
        self._recovery_until_ms = now_ms + LEASE_MS + MARGIN_MS
        self._node_revisions.clear()
        self._job_revisions.clear()
        self.nodes.clear()
        self.name_claims.clear()
        self._writes_in_flight.clear()
        self._lease_deadline_ms = -1
        self.epoch += 1
        self._dirty.update(self.jobs)

    def on_write_result(
        self, action: WriteNode | WriteJob, revision: int | None, now_ms: int
    ) -> None:
        """Records a write's result. `revision` is None if rejected or unconfirmed."""
        if isinstance(action, WriteNode):
            self._writes_in_flight.discard(("node", action.row.name))
            if revision is not None:
                self.on_node_update(action.row, revision, now_ms)
        else:
            self._writes_in_flight.discard(("job", action.row.name))
            self._dirty.add(action.row.name)
            if revision is not None:
                self.on_job_update(action.row.name, action.row, revision, now_ms)
            else:
                self._failed_writes[action.row.name] = ObservedRevision(action.last, now_ms)

    def has_lease(self, now_ms: int) -> bool:
        """Returns whether this node's time-limited permission to run cluster jobs is valid."""
        return now_ms < self._lease_deadline_ms

    @property
    def lease(self) -> Lease:
        """The generation number and deadline of this node's permission to run cluster jobs."""
        return Lease(self.epoch, max(0, self._lease_deadline_ms))

    @property
    def is_overheated(self) -> bool:
        """Whether this node is evacuating its jobs to protect its hardware."""
        return self.metrics.heat in OVERHEATED

    def request_heartbeat(self) -> None:
        """Schedules a heartbeat for the next reconciliation pass."""
        self._last_heartbeat_ms = -HEARTBEAT_MS

    def leave(self) -> WriteNode | None:
        """Returns the store write that marks this node as having left the cluster.

        Returns None if the node's row is missing or has another node ID or lease epoch.
        """
        row, seen = self.nodes.get(self.name), self._node_revisions.get(self.name)
        if row is None or seen is None or (row.id, row.epoch) != (self._id, self.epoch):
            return None
        return WriteNode(replace(row, state="left", jobs=0), seen.revision)

    def remove_node(self, name: str) -> WriteNode:
        """Returns the store write that marks a node that is down as removed."""
        row = self.nodes[name]
        assert not row.is_up, f"BUG: removing node {name}, which is up"
        removed = replace(row, state="left", is_removed=True, jobs=0, heat_at="")
        return WriteNode(removed, self._node_revisions[name].revision)

    def _renew_lease(self, now_ms: int, actions: list[Action]) -> None:
        """Queues a heartbeat when one is due.

        Starts a new lease epoch if this node's row is missing, outdated or marked as down.
        """
        seen = self._node_revisions.get(self.name, ObservedRevision(0, 0))
        row = self.nodes.get(self.name)
        is_fenced = row is None or row.id != self._id or row.epoch != self.epoch
        is_fenced = is_fenced or row is None or not row.is_up
        if ("node", self.name) in self._writes_in_flight or self.has_name_conflict:
            return
        if now_ms - self._last_heartbeat_ms < (HEARTBEAT_MS // 4 if is_fenced else HEARTBEAT_MS):
            return
        if is_fenced:
            self.epoch = max(self.epoch, 0 if row is None else row.epoch) + 1
            self._lease_deadline_ms = -1
        self._heartbeat_sequence += 1
        self._last_heartbeat_ms = now_ms
        self._pending_heartbeats[self.epoch, self._heartbeat_sequence] = now_ms
        state = "draining" if self.is_draining else "up"
        jobs = sum(attempt.state == "running" for attempt in self.attempts.values())
        heartbeat = replace(
            self.metrics, epoch=self.epoch, beat=self._heartbeat_sequence, state=state, jobs=jobs
        )
        self._writes_in_flight.add(("node", self.name))
        actions.append(WriteNode(heartbeat, seen.revision))

    def _fence_expired(self, now_ms: int, actions: list[Action]) -> None:
        """Marks peers as failed (`fenced`) if they sent no heartbeat for longer than a lease."""
        if not self.has_lease(now_ms):
            return
        for name, row in self.nodes.items():
            seen = self._node_revisions[name]
            silent_ms = self._awake_ms - max(seen.at_ms, self._connected_since_ms)
            if name == self.name or not row.is_up:
                continue
            if silent_ms > LEASE_MS + MARGIN_MS and ("node", name) not in self._writes_in_flight:
                self._writes_in_flight.add(("node", name))
                actions.append(WriteNode(replace(row, state="fenced"), seen.revision))
