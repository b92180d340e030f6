"""Assigns new jobs to nodes and reassigns the jobs of failed nodes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.core import vm_rows
from maxwell.cluster.core.actions import Action, WriteJob
from maxwell.cluster.core.job_status import checkpoint_lost_error, encode_error
from maxwell.cluster.core.leases import LeaseManager
from maxwell.cluster.core.placement import JOB_MW, choose_node, rank_coordinators
from maxwell.cluster.core.row_versions import with_required_schema
from maxwell.cluster.core.state_schema import JobRow, NodeRow, RemoteAttempt
from maxwell.records.attempts import ATTEMPTS_MAX

if TYPE_CHECKING:
    from collections.abc import Callable
    from random import Random

COORDINATOR_DELAY_MS: Final = 2_000
"""Delay before the next node in line assigns a job that the previous node has not assigned."""
OFFER_TIMEOUT_MS: Final = 3_000
"""Time for a node to accept a job before it is offered to another."""
REOFFER_DELAY_MS: Final = 5_000
"""Delay before retrying a job that every node rejected."""
TOO_HOT: Final = ("distress", "draining", "asleep")
"""Thermal states in which a node accepts no jobs."""
UNPAID_ATTEMPTS_MAX: Final = 16
"""Maximum number of a job's remote attempts that may await payment.

At the limit, the job is not assigned until the node it was submitted to pays for them.
"""


class JobAssignment(LeaseManager):
    """Decides which node runs each job.

    Args:
        name: the node name.
        node_id: the ID of the node's state directory.
        rng: the random generator for sampling nodes.
        free_slots: returns how many more jobs this node can accept.
        has_checkpoint: returns whether this node has an unused copy of a VM checkpoint.
    """

    def __init__(
        self,
        name: str,
        node_id: str,
        *,
        rng: Random,
        free_slots: Callable[[], int] = lambda: 1_000,
        has_checkpoint: Callable[[str], bool] = lambda _: False,
    ) -> None:
        super().__init__(name, node_id)
        self._rng = rng
        self._free_slots = free_slots
        self._has_checkpoint = has_checkpoint

    def pick_node(self, row: JobRow) -> str:
        """Returns a node name for a job, or an empty string if no node is eligible.

        Assumes that funds for running the job on another node are already reserved.
        """
        return self._choose_node(replace(with_required_schema(row), grants=("any",)))

    def submit(self, row: JobRow, target: str) -> WriteJob | None:
        """Returns the write that creates a job, or None if its name is still in use."""
        before = self.jobs.get(row.name)
        if before is not None and (before.state != "ended" or before.lives):
            return None
        row = with_required_schema(row)
        if target == self.name and self.epoch:
            row = self._reserved_row(row)
        elif target:
            self._count_assignment(target)
            row = replace(row, node=target)
        self._writes_in_flight.add(("job", row.name))
        return WriteJob(row, self.revision_of(row.name))

    def _place(self, row: JobRow, now_ms: int, actions: list[Action]) -> None:
        """Claims a waiting job for this node, or offers the job to a peer."""
        seen = self._job_revisions[row.name]
        if row.vm_checkpoint is not None:
            row = self._check_checkpoint(row)
            if row.state == "ended":
                self._write(row, actions)
                return
        if row.node == self.name and self._is_eligible(row, self.nodes[self.name]):
            self._reserve(row, actions)
            return
        offered = self.nodes.get(row.node)
        is_open = offered is not None and self._is_eligible(row, offered) and row.node != self.name
        wait_ms = self._rank(row) * COORDINATOR_DELAY_MS + (OFFER_TIMEOUT_MS if is_open else 0)
        if row.node == "" and row.refused:
            wait_ms += REOFFER_DELAY_MS
        elif row.node == "" and seen.revision and not self._choose_node(row):
            return
        if now_ms - seen.at_ms < wait_ms:
            return
        refused = () if row.node == "" else row.refused
        if is_open:
            refused = (*refused, row.node)
        self._offer(replace(row, refused=refused), actions)

    def _check_checkpoint(self, row: JobRow) -> JobRow:
        """Returns a suspended VM's row, with its restart policy applied if no node can resume it.

        The VM waits for a node that is down if it may not restart, or has nowhere to restart.
        """
        assert row.vm_checkpoint is not None
        if not self._has_checkpoint(row.vm_checkpoint.id):
            row = vm_rows.without_holder(row, self.name)
        assert row.vm_checkpoint is not None
        holders = [self.nodes.get(name) for name in row.vm_checkpoint.holders]
        if any(node is not None and node.is_up for node in holders):
            return row
        may_return = any(node is None or not node.is_removed for node in holders)
        if row.restart == "never":
            ending = encode_error(checkpoint_lost_error(row.name))
            return row if may_return else replace(row, state="ended", ending=ending, refused=())
        restarted = vm_rows.restarted(
            replace(row, refused=()), "no available node could resume its checkpoint"
        )
        return row if may_return and not self._choose_node(restarted) else restarted

    def _take_over(self, row: JobRow, now_ms: int, actions: list[Action]) -> None:
        """Reassigns a restartable job whose node has failed or left."""
        node = self.nodes.get(row.node)
        if row.restart == "never" or (node is not None and node.is_up):
            return
        if node is not None and node.epoch < row.epoch:
            return
        seen_ms = self._node_revisions[row.node].at_ms if node else 0
        silent_ms = self._awake_ms - max(seen_ms, self._connected_since_ms)
        if silent_ms >= self._rank(row) * COORDINATOR_DELAY_MS:
            # The failed node may have resumed a VM's checkpoint, so no other node may.
            row = vm_rows.restarted(row, f"node {row.node} went down")
            row = replace(row, refused=(), retry_delay_ns=0, evacuated_from="")
            self._offer(replace(row, reason=f"node {row.node} is unreachable"), actions)

    def _rank(self, row: JobRow) -> int:
        """Returns this node's position in the order in which nodes try to assign a job."""
        nodes = [n.name for n in self.nodes.values() if n.is_up and n.schema_max >= row.schema]
        order = rank_coordinators(row.name, nodes)
        return order.index(self.name) if self.name in order else len(order)

    def _offer(self, row: JobRow, actions: list[Action], *, target: str = "") -> None:
        """Offers a job to `target`, or by default to the best eligible node."""
        if row.pid:
            previous = (*row.previous, (row.node, row.pid))[-ATTEMPTS_MAX:]
            row = replace(row, restarts=row.restarts + 1, previous=previous)
        target = target or self._choose_node(row)
        if target == self.name and self._is_eligible(row, self.nodes[self.name]):
            self._reserve(row, actions)
            return
        if target:
            self._count_assignment(target)
        self._write(replace(row, state="waiting", node=target, pid=0), actions)

    def _choose_node(self, row: JobRow, *, exclude: str = "") -> str:
        """Chooses an eligible node for a job, excluding `exclude`."""
        nodes = [node for node in self.nodes.values() if node.name != exclude]
        eligible = [node for node in nodes if self._is_eligible(row, node)]
        if row.vm_checkpoint is not None:
            names = [node.name for node in eligible]
            return min(names, key=row.vm_checkpoint.holders.index, default="")
        is_first_start = row.vm is not None and row.vm.is_implicit and not row.fence
        if is_first_start and any(node.name == row.home for node in eligible):
            return row.home
        eligible = [
            self._with_current_load(node) if node.name == self.name else node for node in eligible
        ]
        return choose_node(eligible, self._assigned, self._rng, self.name, row.cores)

    def _with_current_load(self, local: NodeRow) -> NodeRow:
        """Returns this node's row with its current load, in which a job counts once per core."""
        active = sum(
            (self.jobs[name].cores or local.cells) if name in self.jobs else 1
            for name, attempt in self.attempts.items()
            if attempt.state in ("starting", "running")
        )
        new_mw = JOB_MW * max(0, active - local.jobs)
        return replace(local, jobs=active, headroom_mw=max(0, local.headroom_mw - new_mw))

    def _is_eligible(self, row: JobRow, node: NodeRow) -> bool:
        if node.name in row.refused or len(row.lives) >= UNPAID_ATTEMPTS_MAX:
            return False
        if not (node.name == row.home or row.grants) or node.schema_max < row.schema:
            return False
        is_local = node.name == self.name
        if row.vm_checkpoint is not None:
            # Even a drained or hot node takes a VM back, rather than lose its progress.
            is_holder = node.name in row.vm_checkpoint.holders
            return is_holder and node.is_up and not (is_local and self.is_shutting_down)
        if node.state != "up" or node.heat in TOO_HOT or max(1, node.cells) < row.cores:
            return False
        if row.vm is not None and not (node.runs_vms and {*row.vm.providers} <= {*node.providers}):
            return False
        return not (is_local and (self.is_draining or self._free_slots() <= 0))

    def _reserve(self, row: JobRow, actions: list[Action]) -> None:
        self._write(self._reserved_row(row), actions)

    def _count_assignment(self, target: str) -> None:
        """Adds a job to the load estimate for `target`. The next heartbeat resets the estimate."""
        self._assigned[target] = self._assigned.get(target, 0) + 1

    def _reserved_row(self, row: JobRow) -> JobRow:
        self._count_assignment(self.name)
        fence, attempts, grants = row.fence + 1, row.lives, row.grants
        is_evacuee = row.evacuated_from not in ("", self.name) and self.name != row.home
        discount_ppm = self.metrics.discount_ppm if is_evacuee else 0
        if self.name != row.home:
            attempt = RemoteAttempt(self.name, fence, grants[0], discount_ppm=discount_ppm)
            attempts, grants = (*attempts, attempt), grants[1:]
        return replace(
            row,
            state="reserved",
            node=self.name,
            epoch=self.epoch,
            fence=fence,
            pid=0,
            lives=attempts,
            grants=grants,
            discount_ppm=discount_ppm,
        )

    def _write(self, row: JobRow, actions: list[Action]) -> None:
        for change in self._amendments.get(row.name, ()):
            row = change(row)
        self._writes_in_flight.add(("job", row.name))
        actions.append(WriteJob(row, self.revision_of(row.name)))
