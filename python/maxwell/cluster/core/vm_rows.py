"""Updates the row of a VM job as the VM is suspended, resumed or restarted.

A checkpoint in a row that is `waiting` has never been resumed. Once a node has claimed the job, the
checkpoint stays usable only if that node reports that the guest did not run.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.core.state_schema import NO_COST
from maxwell.records.attempts import ATTEMPTS_MAX

if TYPE_CHECKING:
    from maxwell.cluster.core.actions import Amendment
    from maxwell.cluster.core.state_schema import AttemptCost, JobRow, VmCheckpoint

EVENTS_MAX: Final = 16
EVENT_LENGTH_MAX: Final = 500


def with_event(row: JobRow, text: str) -> JobRow:
    """Appends a sentence to the history that `maxwell why` prints."""
    assert row.vm is not None, f"BUG: job {row.name} is not a VM"
    events = (*row.vm.events, text[:EVENT_LENGTH_MAX])[-EVENTS_MAX:]
    return replace(row, vm=replace(row.vm, events=events))


def add_event(text: str) -> Amendment:
    """Returns an amendment that appends a sentence to a VM's history, unless it is there."""

    def change(row: JobRow) -> JobRow:
        is_known = row.vm is None or text[:EVENT_LENGTH_MAX] in row.vm.events
        return row if is_known else with_event(row, text)

    return change


def set_image(digest: str) -> Amendment:
    """Returns an amendment that selects the image of all later attempts."""

    def change(row: JobRow) -> JobRow:
        if row.vm is None or row.vm.image:
            return row
        return replace(row, vm=replace(row.vm, image=digest))

    return change


def set_bid(bid_ppm: int | None, urgency_millis: int | None) -> Amendment:
    """Returns an amendment that sets the bid of all later attempts."""

    def change(row: JobRow) -> JobRow:
        if row.vm is None:
            return row
        return replace(row, vm=replace(row.vm, bid_ppm=bid_ppm, urgency_millis=urgency_millis))

    return change


def mark_resumed(node: str, checkpoint_id: str) -> Amendment:
    """Returns an amendment that records a restore, after which all copies can be deleted."""

    def change(row: JobRow) -> JobRow:
        if row.vm is None or row.vm.checkpoint is None or row.vm.checkpoint.id != checkpoint_id:
            return row
        row = replace(row, vm=replace(row.vm, checkpoint=None))
        what = "Arrived paused" if row.is_paused else "Resumed from its checkpoint"
        return with_event(row, f"{what} on node {node}.")

    return change


def suspended(row: JobRow, checkpoint: VmCheckpoint, cost: AttemptCost) -> JobRow:
    """Ends a job's current attempt so that the next one continues from `checkpoint`.

    The fencing token is incremented, so that this row outranks the running one after a rollback of
    the store.
    """
    vm = row.vm
    assert vm is not None, f"BUG: job {row.name} is not a VM"
    attempt = (row.node, row.pid)
    vm = replace(
        vm,
        checkpoint=replace(checkpoint, run_ms=0),
        suspended=(*vm.suspended, attempt)[-ATTEMPTS_MAX:],
        cost=vm.cost + cost,
        run_ms=vm.run_ms + checkpoint.run_ms,
    )
    previous = (*row.previous, attempt)[-ATTEMPTS_MAX:]
    row = replace(row, losses=0, retry_delay_ns=0)
    return replace(row, vm=vm, previous=previous, pid=0, fence=row.fence + 1)


def without_holder(row: JobRow, node: str) -> JobRow:
    """Records that a node has no usable copy of a job's checkpoint."""
    if row.vm is None or row.vm.checkpoint is None:
        return row
    holders = tuple(holder for holder in row.vm.checkpoint.holders if holder != node)
    return replace(row, vm=replace(row.vm, checkpoint=replace(row.vm.checkpoint, holders=holders)))


def restarted(row: JobRow, cause: str) -> JobRow:
    """Discards a VM's progress, so that the next attempt runs the command from the beginning.

    Args:
        cause: a clause for the job's history; empty to record nothing.
    """
    vm = row.vm
    if vm is None:
        return row
    if vm.checkpoint is not None and not row.pid:
        # No process continued the last suspended attempt.
        vm = replace(vm, suspended=vm.suspended[:-1])
        row = replace(row, restarts=row.restarts + 1)
    row = replace(
        row,
        vm=replace(vm, checkpoint=None, cost=NO_COST, run_ms=0),
        previous_cost=row.previous_cost + vm.cost,
    )
    if not cause:
        return row
    return with_event(row, f"Restarted from the beginning (--restart {row.restart}): {cause}.")
