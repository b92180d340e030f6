"""The cluster reconciler: a state machine that derives actions from cluster state and time.

A node runs jobs only while it holds a lease, measured from just before it sent its last confirmed
heartbeat. Once the lease expires, peers mark the node as fenced and then take over its jobs. A
fenced node must start a new epoch and reclaim each remaining job. Every write is a compare-and-set,
so only one of two competing writers succeeds.

The reconciler does no I/O, so the same code runs on real nodes and in the fault simulation. Events
mark jobs as `dirty` in the cache, and `reconcile` takes one step for each: `OwnedJobs` handles
those that this node has claimed, and `_assign` finds a node for the others.

Some steps are due only because time has passed. Once a second, `_sweep` therefore marks every
unfinished job as dirty, except those that just run on a peer that is up.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.core.actions import Action, WriteJob, WriteNode
from maxwell.cluster.core.announcements import Announcements
from maxwell.cluster.core.assignment import JobAssignment
from maxwell.cluster.core.capacity import Capacity
from maxwell.cluster.core.coordination import Coordination
from maxwell.cluster.core.gpu_queue import GpuQueue
from maxwell.cluster.core.health import Health
from maxwell.cluster.core.job_cache import JobCache
from maxwell.cluster.core.job_queue import JobQueue
from maxwell.cluster.core.job_status import killed_row
from maxwell.cluster.core.job_watch import JobWatch
from maxwell.cluster.core.leases import LeaseManager
from maxwell.cluster.core.membership import Membership
from maxwell.cluster.core.owned_jobs import OwnedJobs
from maxwell.cluster.core.state_schema import LEASE_MS, MARGIN_MS
from maxwell.cluster.core.vm_moves import VmMoves
from maxwell.config.account_names import join_account

if TYPE_CHECKING:
    from collections.abc import Callable
    from random import Random

    from maxwell.cluster.core.state_schema import JobRow, NodeRow

SWEEP_MS: Final = 1_000
"""Interval between checks of the watched peers and of this node's unsettled jobs."""
REVIEW_MS: Final = 300_000
"""Interval at which all jobs are due, to renew their files' replicas and repeat a failed pass."""
_WITHDRAWN: Final = (
    '{"code":"MX2030","message":"cluster request timed out during submission",'
    '"hint":"submit the job again"}'
)


class Reconciler:
    """Passes store updates and time to its parts, and collects their actions.

    Args:
        node_id: the ID of the node's state directory.
        rng: the random generator for sampling nodes.
        instance: see `NodeRow.instance`.
        has_checkpoint: returns whether this node has an unused copy of a VM checkpoint.
        is_responsive: returns whether the engine answers. The lease is renewed only if it does.
        reconnects: see `LeaseManager`.
    """

    def __init__(
        self,
        name: str,
        node_id: str,
        *,
        rng: Random,
        instance: str = "",
        has_checkpoint: Callable[[str], bool] = lambda _: False,
        is_responsive: Callable[[], bool] = lambda: True,
        reconnects: Callable[[], int] = int,
    ) -> None:
        members, cache = Membership(name), JobCache()
        leases = LeaseManager(members, node_id, instance, rng, reconnects)
        capacity = Capacity(cache, leases)
        assignment = JobAssignment(members, cache, leases, capacity, rng)
        vms = VmMoves(members, cache, leases, assignment)
        owned = OwnedJobs(members, cache, leases, assignment, vms)
        self.name: Final = name
        self.health: Final = Health()
        self.membership, self.leases = members, leases
        self.capacity, self.assignment = capacity, assignment
        self.queue: Final = JobQueue(members, cache, leases, capacity, assignment)
        self._gpu_queue = GpuQueue(members, cache, assignment)
        self.watch: Final = JobWatch(members, cache)
        self._cache, self._owned = cache, owned
        self._coordination = Coordination(members, cache, assignment, has_checkpoint)
        self._announcements = Announcements(members, rng)
        self._is_responsive = is_responsive
        self._due = cache.due_jobs()
        self._swept_ms = self._reviewed_ms = self._membership_changes = 0
        self._recovery_until_ms = -1
        """Job assignment is suspended until this time, so that peers can restore lost rows."""

        # The state and the operations that the job services use.
        self.nodes, self.jobs, self.unsettled = members.nodes, cache.rows, cache.unsettled
        self.attempts, self.withdrawn = cache.attempts, cache.withdrawn
        self.amend, self.withdraw = cache.amend, cache.withdraw
        self.revision_of, self.forget_job = cache.revision_of, cache.forget
        self.on_job_update, self.due_jobs = self.watch.on_update, cache.due_jobs
        self.has_lease, self.request_heartbeat = leases.has_lease, leases.request_heartbeat
        self.remove_node = leases.remove_node
        self.pick_node, self.submit = assignment.pick_node, assignment.submit
        self.adopt, self.with_local_state = owned.adopt, owned.with_local_state
        self.on_started, self.on_start_failed = owned.on_started, owned.on_start_failed
        self.on_exited, self.on_move_failed = owned.on_exited, vms.on_move_failed
        self.migrate, self.cancel_migrations = owned.migrate, owned.cancel_migrations

    # This node.

    @property
    def metrics(self) -> NodeRow:
        """See `LeaseManager`."""
        return self.leases.metrics

    @metrics.setter
    def metrics(self, value: NodeRow) -> None:
        self.leases.metrics = value

    # Membership.

    @property
    def members(self) -> dict[str, NodeRow]:
        """The rows of all nodes that have not been removed, including those that are down."""
        return {name: row for name, row in self.nodes.items() if not row.is_removed}

    @property
    def group(self) -> list[str]:
        """See `Ring`."""
        return self.membership.ring.group

    def successor_of(self, node: str) -> str:
        """Returns the next node that is up, or an empty string."""
        return self.membership.ring.successor_of(node)

    def healthy_successor_of(self, node: str) -> str:
        """Returns the next node that is up and has no problem, or an empty string."""
        return self.membership.ring.healthy_successor_of(node)

    def holder_of(self, home: str) -> str:
        """Returns the node that holds the accounts that were opened on `home`."""
        return self.membership.ring.holder_of(home)

    def account_of(self, row: JobRow) -> str:
        """Returns the name that a job's account has in this node's ledger, if it is held here."""
        return row.account if row.home == self.name else join_account(row.account, row.home)

    # Store events.

    def on_node_update(self, row: NodeRow, revision: int, now_ms: int) -> None:
        before, had_lease = self.nodes.get(row.name), self.has_lease(now_ms)
        if not self.membership.update(row, revision):
            return
        self.leases.on_node_update(row, now_ms)
        self.assignment.assigned.pop(row.name, None)
        self._gpu_queue.needs_pass |= row.free_gpus > 0
        self._announcements.check(row.name, now_ms)
        if before is not None and (before.state, before.epoch) != (row.state, row.epoch):
            names = [name for name, job in self.unsettled.items() if job.node == row.name]
            self._cache.dirty.update(names)
            self.watch.reread(names)
            if row.name == self.name and before.epoch != row.epoch:
                self.watch.reload()
        if not had_lease and self.has_lease(now_ms):
            self._cache.dirty.update(self.attempts)
            self.watch.reread(self.unsettled)

    def on_announcement(self, row: NodeRow, revision: int, now_ms: int) -> None:
        self.on_node_update(row, revision, now_ms)
        self._announcements.on_announced(row, now_ms)

    def on_rollback(self, now_ms: int) -> None:
        """Handles a JetStream rollback, such as a restored backup or a wiped store.

        Cached job rows that are newer than the store's are written back to the store. Job
        assignment is suspended meanwhile.
        """
        self._recovery_until_ms = now_ms + LEASE_MS + MARGIN_MS
        self.membership.clear()
        self._announcements.clear()
        self.leases.on_rollback()
        self._cache.on_rollback()

    def on_write_result(
        self, action: WriteNode | WriteJob, revision: int | None, now_ms: int
    ) -> None:
        """Records a write's result. `revision` is None if rejected or unconfirmed."""
        if isinstance(action, WriteNode):
            self.leases.on_write_result(action)
            if revision is not None:
                self.on_node_update(action.row, revision, now_ms)
                self._announcements.check(action.row.name, now_ms, is_writer=True)
            return
        self._cache.on_write_result(action, revision, now_ms)
        if revision is None:
            self.watch.on_write_failed(action.row.name)
        else:
            self.watch.on_written(action.row, revision, now_ms)

    # Reconciliation.

    @property
    def has_work(self) -> bool:
        """Whether a reconciliation pass is due before the next timer."""
        has_news = self.membership.changes != self._membership_changes
        return bool(self._cache.dirty) or has_news or self.watch.has_work

    def reconcile(self, now_ms: int) -> list[Action]:
        actions: list[Action] = []
        cache = self._cache
        if (free_gpus := self.capacity.free_gpus()) != self.metrics.free_gpus:
            self.metrics = replace(self.metrics, free_gpus=free_gpus)
            self.request_heartbeat()
        # A node that cannot write hands its jobs and accounts over by letting its lease expire.
        is_leaving = self.health.is_stuck(now_ms) and self.healthy_successor_of(self.name)
        if self._is_responsive() and not is_leaving:
            self.leases.renew(now_ms, cache.attempts.values(), actions)
        if self.membership.changes != self._membership_changes:
            self._membership_changes = self.membership.changes
            self.watch.on_membership_change(now_ms)
            self._reviewed_ms = now_ms - REVIEW_MS  # Makes the review below due at once.
        if now_ms - self._reviewed_ms >= REVIEW_MS:
            self._reviewed_ms = now_ms
            cache.mark_due(*cache.unsettled.values())
        if self.leases.has_name_conflict:
            for name, attempt in cache.attempts.items():
                if attempt.is_active:
                    self._owned.stop_unowned(name, attempt, actions)
            return actions
        if self.leases.awaits_upgrade:
            return actions
        self._announcements.poll(now_ms, actions)
        self.watch.poll(actions)
        if now_ms - self._swept_ms >= SWEEP_MS:
            self._swept_ms = now_ms
            self._sweep(now_ms, actions)
        if (self.queue.held or self.queue.skipped) and self.capacity.free().cores > 0:
            cache.dirty.update(self.queue.held, self.queue.skipped)
        for name in cache.take_dirty(now_ms):
            self._reconcile_job(name, now_ms, actions)
        if self._gpu_queue.needs_pass and self.has_lease(now_ms) and self.may_assign(now_ms):
            self._gpu_queue.offer(actions)
        return actions

    def _sweep(self, now_ms: int, actions: list[Action]) -> None:
        cache = self._cache
        if self.has_lease(now_ms):
            self.leases.fence_expired(actions)
            self.watch.sweep(now_ms, actions)
            if self.may_assign(now_ms):
                self.queue.end_stall(now_ms, actions)
        local = (cache.unsettled.get(name) for name in cache.attempts)
        has_evacuees = any(row and row.discount_ppm for row in local)
        if has_evacuees != self.metrics.has_evacuees:
            self.metrics = replace(self.metrics, has_evacuees=has_evacuees)
            self.request_heartbeat()
        for row in filter(None, self._due.take().values()):
            is_on_peer = row.node != self.name and self.membership.ring.is_up(row.node)
            if row.state != "ended" and not (row.state == "running" and is_on_peer):
                cache.dirty.add(row.name)
                self._due.add(row.id, row.name)
        cache.dirty.update(
            cache.attempts, cache.to_restore, self.assignment.queued, self.queue.held
        )

    def is_restoring(self, now_ms: int) -> bool:
        """Returns whether peers may still replace rows that a rollback has made outdated."""
        return now_ms < self._recovery_until_ms or not self.leases.is_store_verified

    def may_assign(self, now_ms: int) -> bool:
        """Returns whether this node may claim waiting jobs, or offer them to peers."""
        return not self.is_restoring(now_ms) and self._is_responsive()

    def _reconcile_job(self, name: str, now_ms: int, actions: list[Action]) -> None:
        cache = self._cache
        row, attempt = cache.rows.get(name), cache.attempts.get(name)
        self.capacity.claimed.pop(name, None)
        is_queued = self.queue.track(name, row, now_ms)
        self._gpu_queue.track(name, row)
        if name in cache.to_restore:  # A rollback of the store has lost a newer row.
            if now_ms > self._recovery_until_ms - LEASE_MS:  # The store has been reloaded by now.
                actions.append(cache.write(cache.to_restore[name]))
            return
        if row is not None and cache.is_withdrawn(row) and row.state != "ended":
            actions.append(cache.write(replace(row, state="ended", ending=_WITHDRAWN, refused=())))
            return
        is_owned = row is not None and row.node == self.name and row.is_claimed
        if attempt is not None and not (is_owned and row and attempt.is_for(row)):
            self._owned.stop_unowned(name, attempt, actions)
            if name in cache.attempts:
                return
            attempt = None
        if row is not None and row.state != "ended" and self.has_lease(now_ms):
            if is_owned:
                # This node may have forgotten a job that has ended, and a peer may restore its row.
                is_current = attempt is not None or row.epoch == self.leases.epoch
                if is_current or not self.is_restoring(now_ms):
                    self._owned.reconcile(row, attempt, now_ms, actions)
            elif self.may_assign(now_ms):
                self._assign(row, now_ms, actions, is_queued=is_queued)
        cache.flush_amendments(name, actions)

    def _assign(self, row: JobRow, now_ms: int, actions: list[Action], *, is_queued: bool) -> None:
        if row.is_claimed:
            self._coordination.take_over(row, actions)
        elif row.kill_reason is not None:
            actions.append(self._cache.write(killed_row(row)))
        elif row.gpus:
            self._gpu_queue.place(row, now_ms, actions)
        elif is_queued and (not row.refused or self.assignment.choose_node(row)):
            self.queue.place(row, now_ms, actions)
        else:  # Also gives a queued job that every node has refused another round.
            self._coordination.place(row, now_ms, actions)
