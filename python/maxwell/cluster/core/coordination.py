"""Offers the jobs that skip the queue to nodes, and reassigns the jobs of failed nodes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.core import vm_rows
from maxwell.cluster.core.exit_facts import job_facts
from maxwell.cluster.core.job_status import (
    checkpoint_lost_error,
    encode_error,
    ended_with_saved_work,
    killed_row,
    lost_row,
)
from maxwell.cluster.core.lost_bills import with_lost_bill
from maxwell.cluster.core.restart_recordings import for_restart
from maxwell.records.exit_policy import NODE_LOST, after_exit, counts_as_failure

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.cluster.core.actions import Action
    from maxwell.cluster.core.assignment import JobAssignment
    from maxwell.cluster.core.job_cache import JobCache
    from maxwell.cluster.core.membership import Membership
    from maxwell.cluster.core.state_schema import JobRow

OFFER_TIMEOUT_MS: Final = 3_000
"""Time for a node to accept a job before it is offered to another."""
REOFFER_DELAY_MS: Final = 5_000
"""Delay before retrying a job that every node rejected."""


class Coordination:
    """Finds a node for each job that has none.

    Args:
        has_checkpoint: returns whether this node has an unused copy of a VM checkpoint.
    """

    def __init__(
        self,
        members: Membership,
        cache: JobCache,
        assignment: JobAssignment,
        has_checkpoint: Callable[[str], bool],
    ) -> None:
        self._members, self._cache = members, cache
        self._assignment = assignment
        self._has_checkpoint = has_checkpoint

    def place(self, row: JobRow, now_ms: int, actions: list[Action]) -> None:
        """Claims a waiting job for this node, or offers the job to a peer."""
        assignment, stored = self._assignment, row
        is_offered = row.node == self._members.name
        if not (is_offered or self._coordinates(row)):
            return
        if row.vm_checkpoint is not None:
            row = self._check_checkpoint(row)
            if row.state == "ended":
                actions.append(self._cache.write(row))
                return
        if is_offered and assignment.can_claim(row):
            actions.append(assignment.claim(row))
            return
        offered = self._members.nodes.get(row.node)
        is_open = offered is not None and assignment.is_eligible(row, offered)
        wait_ms = OFFER_TIMEOUT_MS if is_open else 0
        if row.node == "" and row.refused:
            wait_ms += REOFFER_DELAY_MS
        elif row.node == "" and row == stored and not assignment.choose_node(row):
            return
        if now_ms - self._cache.seen[row.name].at_ms < wait_ms:
            return
        refused = () if row.node == "" else row.refused
        if is_open:
            refused = (*refused, row.node)
        actions.append(assignment.offer(replace(row, refused=refused)))

    def _check_checkpoint(self, row: JobRow) -> JobRow:
        """Returns a suspended VM's row, with its restart policy applied if no node can resume it.

        The VM waits for a node that is down if it may not restart, or has nowhere to restart.
        """
        assert row.vm_checkpoint is not None
        if not self._has_checkpoint(row.vm_checkpoint.id):
            row = vm_rows.without_holder(row, self._members.name)
        assert row.vm_checkpoint is not None
        holders = [self._members.nodes.get(name) for name in row.vm_checkpoint.holders]
        if any(node is not None and node.is_up for node in holders):
            return row
        may_return = any(node is None or not node.is_removed for node in holders)
        if row.restart == "never":
            ending = encode_error(checkpoint_lost_error(row.name))
            return row if may_return else replace(row, state="ended", ending=ending, refused=())
        restarted = vm_rows.restarted(
            replace(row, refused=()), "no available node could resume its checkpoint"
        )
        restarted = for_restart(restarted, is_continued=True)
        return row if may_return and not self._assignment.choose_node(restarted) else restarted

    def take_over(self, row: JobRow, actions: list[Action]) -> None:
        """Reassigns a restartable job whose node has failed or left, or else ends it."""
        node = self._members.nodes.get(row.node)
        if row.awaits_its_node or (node is not None and node.is_up):
            return
        if node is not None and node.epoch < row.epoch:
            return
        if not self._coordinates(row):
            return
        saved, job = ended_with_saved_work(row), job_facts(row)
        exited = replace(NODE_LOST, has_unjudged_work=saved is not None)
        row, cause = with_lost_bill(row), f"node {row.node} went down"
        if after_exit(exited, job) == "restart":
            # The failed node may have resumed a VM's checkpoint, so no other node may.
            row = for_restart(vm_rows.restarted(row, cause), is_continued=True)
            row = replace(row, failures=row.failures + counts_as_failure(exited, job))
            row = replace(row, refused=(), losses=0, retry_delay_ns=0, evacuated_from="")
            actions.append(
                self._assignment.offer(replace(row, reason=f"node {row.node} is unreachable"))
            )
        elif job.is_killed:
            actions.append(self._cache.write(killed_row(row)))
        else:
            actions.append(self._cache.write(lost_row(row, cause)))

    def _coordinates(self, row: JobRow) -> bool:
        return self._members.ring.coordinator_of(row.home) == self._members.name
