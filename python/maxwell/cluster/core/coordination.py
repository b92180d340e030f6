"""Finds a node for the jobs that skip the queues, and for those whose node has failed.

Each job has one coordinator: the node that holds its account, or else that node's successor. It
offers the job to one node after another, until one of them claims it. Once all have refused, it
pauses and begins a new round. `job_phases` has the phases that this leads through.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from maxwell.cluster.core import vm_rows
from maxwell.cluster.core.exit_facts import job_facts
from maxwell.cluster.core.job_phases import phase_of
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


class _NextOffer(NamedTuple):
    after_ms: int
    """The time since the row's last change at which the offer is due."""
    refused: tuple[str, ...]
    """The nodes that it must leave out."""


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
        is_offered_here = row.node == self._members.name
        if not (is_offered_here or self._members.coordinates(row)):
            return
        stored, row = row, self._with_checkpoint_checked(row)
        if row.state == "ended":
            actions.append(self._cache.write(row))
        elif is_offered_here and self._assignment.can_claim(row):
            actions.append(self._assignment.claim(row))
        else:
            offer = self._next_offer(row, has_changed=row != stored)
            if offer and now_ms - self._cache.seen[row.name].at_ms >= offer.after_ms:
                actions.append(self._assignment.offer(replace(row, refused=offer.refused)))

    def take_over(self, row: JobRow, actions: list[Action]) -> None:
        """Restarts or ends a job that a peer has claimed, if that peer has failed or left."""
        if row.awaits_its_node or not self._is_orphaned(row) or not self._members.coordinates(row):
            return
        job = job_facts(row)
        exited = replace(NODE_LOST, has_unjudged_work=ended_with_saved_work(row) is not None)
        row, cause = with_lost_bill(row), f"node {row.node} went down"
        if after_exit(exited, job) == "restart":
            # The failed node may have resumed a VM's checkpoint, so no other node may.
            row = for_restart(vm_rows.restarted(row, cause), is_continued=True)
            row = replace(
                row,
                failures=row.failures + counts_as_failure(exited, job),
                refused=(),
                losses=0,
                retry_delay_ns=0,
                evacuated_from="",
                reason=f"node {row.node} is unreachable",
            )
            actions.append(self._assignment.offer(row))
        elif job.is_killed:
            actions.append(self._cache.write(killed_row(row)))
        else:
            actions.append(self._cache.write(lost_row(row, cause)))

    def _next_offer(self, row: JobRow, *, has_changed: bool) -> _NextOffer | None:
        """Plans a waiting job's next offer, unless that would write the same row again."""
        match phase_of(row):
            case "offered":
                node = self._members.nodes.get(row.node)
                if node is not None and self._assignment.is_eligible(row, node):
                    return _NextOffer(OFFER_TIMEOUT_MS, refused=(*row.refused, row.node))
                return _NextOffer(0, row.refused)  # That node cannot accept.
            case "declined":
                return _NextOffer(REOFFER_DELAY_MS, refused=())
            case _:
                is_due = has_changed or self._assignment.choose_node(row)
                return _NextOffer(0, refused=()) if is_due else None

    def _with_checkpoint_checked(self, row: JobRow) -> JobRow:
        """Applies a suspended VM's restart policy if no node can resume its checkpoint.

        The VM waits for a node that is down if it may not restart, or has nowhere to restart.
        """
        if row.vm_checkpoint is None:
            return row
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

    def _is_orphaned(self, row: JobRow) -> bool:
        """Returns whether a job's node is down, by a status that is no older than its claim."""
        node = self._members.nodes.get(row.node)
        return node is None or (not node.is_up and node.epoch >= row.epoch)
