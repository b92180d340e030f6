"""Decides when jobs enter the work queue, and when this node takes one from it.

A queue message only names a waiting row. The compare-and-set on that row decides which node runs
the job, so a repeated message is harmless, and the job's coordinator replaces a lost one.

A node that pulls a message claims the job if it can (`take`), and otherwise returns the message.
After `DELIVERIES_MAX`, the job is offered to one node, which *holds* it: it takes no other job
until that one fits. A job that lacks more than cores is *skipped* instead: the node consumes its
message, goes on with other jobs, and claims it later (`place`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal

from msgspec.structs import replace

from maxwell.cluster.core.actions import Action, Enqueue
from maxwell.cluster.core.assignment import TOO_HOT
from maxwell.cluster.core.job_cache import ObservedRevision
from maxwell.cluster.core.job_phases import phase_of

if TYPE_CHECKING:
    from maxwell.cluster.core.assignment import JobAssignment
    from maxwell.cluster.core.capacity import Capacity
    from maxwell.cluster.core.job_cache import JobCache
    from maxwell.cluster.core.leases import LeaseManager
    from maxwell.cluster.core.membership import Membership
    from maxwell.cluster.core.state_schema import JobRow

REPUBLISH_MS: Final = 10_000
"""Interval at which a queued job's message is published again, in case it was lost."""
DELIVERIES_MAX: Final = 4
"""After this many deliveries, a job that did not fit is offered to one node, which makes room."""
HOLD_MS: Final = 30_000
"""How long that node has, before the job returns to the queue."""
SKIPPED_MAX: Final = 16
STALL_MS: Final = 60_000
"""If no job leaves the queue for this long, the oldest starts without free cores.

Otherwise, jobs that never sleep or exit would keep all later jobs out of the auction.
"""
POLL_MS: Final = 500
"""Interval at which a node in the mode `poll` looks for jobs that no other node has taken."""

type PullMode = Literal["wait", "poll"]
"""A node with a free core and no cheaper peer waits at the queue, ahead of the nodes that poll."""


class JobQueue:
    """Handles the waiting jobs that need free cores."""

    def __init__(
        self,
        members: Membership,
        cache: JobCache,
        leases: LeaseManager,
        capacity: Capacity,
        assignment: JobAssignment,
    ) -> None:
        self._members, self._cache, self._leases = members, cache, leases
        self._capacity, self._assignment = capacity, assignment
        self._published: dict[str, ObservedRevision] = {}
        self._moved_ms = 0
        """When a job that this node coordinates last left the queue."""
        self.skipped: Final[dict[str, None]] = {}
        """The jobs that this node lacked memory or provider room for. It claims them later."""
        self.is_yielding = False
        """Whether this node has just returned a message, which it must not pull again at once."""
        self.held: Final[set[str]] = set()
        """The jobs that wait for room on this node. It takes no others meanwhile."""

    def pull_mode(self, now_ms: int) -> PullMode | None:
        """Returns how this node should ask for its next job, or None if it has no room."""
        leases, capacity = self._leases, self._capacity
        if not (self._assignment.has_queue and leases.has_lease(now_ms)) or self.held:
            return None
        if leases.is_draining or leases.metrics.heat in TOO_HOT or capacity.is_full:
            return None
        if not capacity.fits(1, 0, capacity.free()):
            return None
        return "wait" if self._assignment.is_preferred() else "poll"

    @property
    def poll_ms(self) -> int:
        """The interval between polls. It is longer while a paced batch's messages keep coming."""
        rows = map(self._cache.rows.get, self.skipped)
        return POLL_MS * (3 if any(row and row.is_paced for row in rows) else 1)

    def take(self, message: Enqueue, deliveries: int, now_ms: int) -> list[Action] | None:
        """Handles a message whose row has just been read.

        Returns None to leave it to a peer. A list of actions, even an empty one, consumes it.
        """
        name, assignment = message.name, self._assignment
        if self.pull_mode(now_ms) is None:
            return None
        may_pass, row = deliveries < DELIVERIES_MAX, self._cache.rows.get(name)
        if self._cache.revision_of(name) < message.revision:  # The cached row is outdated.
            return None if may_pass else []
        if row is None or row.state != "waiting" or row.node or name in self._cache.writing:
            return []  # If the job still waits after that write, it gets a new message.
        if name not in self._cache.attempts and assignment.can_claim(row):
            return [assignment.claim(row)]
        local = self._members.nodes[self._members.name]
        if not self._capacity.pacing.has_room(row) and assignment.is_eligible(row, local):
            self._skip(name)
            # Peers get one chance, so that the jobs behind it do not wait long.
            has_peers = len(self._members.ring.up) > 1
            # Yielding pauses this node's pulls. If only the batch's weight holds it back, the node
            # must go on pulling, because the cores are meant for other batches.
            is_behind = self._capacity.pacing.hold(row.batch, row) == "weight"
            self.is_yielding = deliveries == 1 and has_peers and not is_behind
            return None if self.is_yielding else []
        if may_pass:
            return None
        target = local.name if assignment.is_eligible(row, local) else assignment.choose_node(row)
        if target == local.name:
            if not self._has_memory(row):
                self._skip(name)
                return []  # It goes to the back of the queue when it is published again.
            self.held.add(name)
        return [assignment.offer(row, target=target)] if target else []

    def _skip(self, name: str) -> None:
        self.skipped[name] = None
        if len(self.skipped) > SKIPPED_MAX:
            self.skipped.popitem()

    def _has_memory(self, row: JobRow) -> bool:
        """Returns whether a job lacks only cores. Sleeping jobs can keep their memory for days."""
        return self._capacity.fits(0, row.memory_bytes, self._capacity.free())

    def track(self, name: str, row: JobRow | None, now_ms: int) -> bool:
        """Returns whether a job is queued, and forgets it if not. Call this before `place`.

        It also ends any hold on the job, which `place` renews for as long as it is needed.
        """
        self.held.discard(name)
        is_queued = row is not None and row.state == "waiting" and self._assignment.is_queued(row)
        if not is_queued:
            self.skipped.pop(name, None)
        if not (is_queued and row and row.home in self._members.ring.homes):
            self._published.pop(name, None)
            if self._assignment.queued.pop(name, None) is not None:
                self._moved_ms = now_ms
        return is_queued

    def place(self, row: JobRow, now_ms: int, actions: list[Action]) -> None:
        """Takes the next step for a queued job, apart from the pulling of messages.

        This node claims or holds a job that it has skipped or is meant to run. As the coordinator,
        it also withdraws an expired offer, and publishes a message for a job that has no offer.
        """
        members, assignment = self._members, self._assignment
        is_offered = phase_of(row) == "offered"
        if row.name in self.skipped and not is_offered and assignment.can_claim(row):
            actions.append(assignment.claim(row))
            return
        # Without a reservation, only the home node can run a job.
        target = members.nodes.get(row.node or ("" if row.grants else row.home))
        may_run_on_target = target is not None and assignment.is_eligible(row, target)
        if may_run_on_target and target is not None and target.name == members.name:
            if assignment.can_claim(row):
                actions.append(assignment.claim(row))
                return
            if self._has_memory(row) and self._capacity.pacing.has_room(row):
                self.held.add(row.name)
        if row.home not in members.ring.homes:
            return  # Only the job's coordinator withdraws offers and publishes messages.
        seen = self._cache.seen[row.name]
        assignment.queued.setdefault(row.name, now_ms)
        if is_offered and not (may_run_on_target and now_ms - seen.at_ms < HOLD_MS):
            actions.append(assignment.offer(row))
        elif row.grants and not is_offered:
            last = self._published.get(row.name)
            is_due = last is None or last.revision != seen.revision
            is_due = is_due or (last is not None and now_ms - last.at_ms >= REPUBLISH_MS)
            if is_due and any(assignment.is_eligible(row, n) for n in members.nodes.values()):
                self._published[row.name] = ObservedRevision(seen.revision, now_ms)
                actions.append(Enqueue(row.name, seen.revision))

    def end_stall(self, now_ms: int, actions: list[Action]) -> None:
        """Lets the oldest job skip a stalled queue, unless another job of its batch is running."""
        assignment, rows = self._assignment, self._cache.unsettled
        if not assignment.queued or now_ms - self._moved_ms < STALL_MS:
            return
        running = {
            row.batch
            for row in rows.values()
            if row.state != "ended" and (row.state != "waiting" or row.is_urgent)
        } - {""}
        for name, since_ms in assignment.queued.items():
            row = rows.get(name)
            if now_ms - since_ms < STALL_MS:
                return
            if row is None or row.state != "waiting" or name in self._cache.writing:
                continue
            if row.batch not in running and assignment.choose_node(row):
                self._moved_ms = now_ms
                actions.append(assignment.offer(replace(row, is_urgent=True)))
                return
