"""Decides when and where running VMs move, and what happens when a move fails.

The source holds the suspended VM until the target has verified its copy of the checkpoint. It then
ends the process and offers the job, which only these two nodes can claim, the target first.

A claim consumes the checkpoint, unless the claiming node reports that the guest never ran. If that
node fails, the restart policy applies, although the source still has a copy. The restored process
is a new attempt, so leases, billing and receipts work as for a restart.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.core import vm_rows
from maxwell.cluster.core.actions import Action, MoveVm
from maxwell.cluster.core.restart_recordings import with_recording

if TYPE_CHECKING:
    from maxwell.cluster.core.assignment import JobAssignment
    from maxwell.cluster.core.attempts import LocalAttempt, MoveFailure, VmMove
    from maxwell.cluster.core.job_cache import JobCache
    from maxwell.cluster.core.leases import LeaseManager
    from maxwell.cluster.core.membership import Membership
    from maxwell.cluster.core.state_schema import JobRow

MOVE_RETRY_MS: Final = 20_000
"""Delay before a VM tries again after a move to every eligible node has failed."""
MOVE_ROUNDS_MAX: Final = 3
"""A VM with a restart policy is restarted after it has tried every eligible node this often."""


class VmMoves:
    """Moves the VMs that must leave this node.

    A VM keeps its assignment until the target has a verified copy of its checkpoint. Until then,
    any failure resumes the VM here.
    """

    def __init__(
        self, members: Membership, cache: JobCache, leases: LeaseManager, assignment: JobAssignment
    ) -> None:
        self._members, self._cache, self._leases = members, cache, leases
        self._assignment = assignment

    def on_move_failed(self, name: str, fence: int, failure: MoveFailure, reason: str) -> None:
        """Records that a VM could not be sent to its target and continues on this node."""
        attempt = self._cache.attempts.get(name)
        if attempt is None or attempt.fence != fence or not attempt.move.is_active:
            return
        move = attempt.move
        move.is_active = False
        move.failed[move.target] = failure
        text = f"Could not move to node {move.target}, so it continued on node {self._members.name}"
        self._cache.amend(name, attempt.id, vm_rows.add_event(f"{text}: {reason}."))

    def move(self, row: JobRow, attempt: LocalAttempt, now_ms: int, actions: list[Action]) -> None:
        """Starts moving a running VM if that is due and a node can take it."""
        move = attempt.move
        if move.is_active or attempt.target or now_ms < move.retry_at_ms:
            return
        if not (move.target or self._assignment.must_leave(row)):
            return
        untried = replace(row, refused=(self._members.name, *move.failed))
        requested = self._members.nodes.get(move.target)
        if requested is not None and self._assignment.is_eligible(untried, requested):
            target = move.target
        elif self._assignment.must_leave(row) or self._leases.is_overheated:
            target = self._assignment.choose_node(untried)
        else:
            move.reset()  # A move to a cheaper node is optional.
            return
        if target:
            self._assignment.count_assignment(target)
            move.target, move.is_active = target, True
            attempt.is_evacuating = self._leases.is_overheated
            actions.append(MoveVm(row, target, self._move_cause(target)))
        elif move.failed:
            attempt.target = self._end_round(row, move, now_ms)

    def _end_round(self, row: JobRow, move: VmMove, now_ms: int) -> str:
        """Handles a VM that no node could take. Returns a node to restart it on, if that is due."""
        move.rounds += 1
        is_hopeless = "transfer" not in move.failed.values() or move.rounds >= MOVE_ROUNDS_MAX
        unsupported = [node for node, failure in move.failed.items() if failure == "unsupported"]
        move.failed.clear()
        move.retry_at_ms = now_ms + MOVE_RETRY_MS
        if not is_hopeless or row.restart == "never":
            return ""
        return self._assignment.choose_node(
            replace(row, refused=(self._members.name, *unsupported))
        )

    def _move_cause(self, target: str) -> str:
        if self._leases.is_overheated:
            return "the node overheated"
        if self._leases.metrics.problem:
            return f"the node stepped aside: {self._leases.metrics.problem}"
        return "the node was drained" if self._leases.is_draining else f"node {target} was cheaper"

    def hand_over(self, row: JobRow, attempt: LocalAttempt, actions: list[Action]) -> None:
        """Offers a suspended VM to the nodes that have its checkpoint, in a single write."""
        assert attempt.checkpoint is not None
        row = with_recording(row)  # In case the VM has to begin again.
        row = vm_rows.suspended(row, attempt.checkpoint, attempt.cost)
        row = replace(
            vm_rows.with_event(row, attempt.event),
            refused=(),
            reason="",
            usage=attempt.usage or row.usage,
            evacuated_from=self._members.name if attempt.is_evacuating else "",
        )
        actions.append(self._assignment.offer(row))
