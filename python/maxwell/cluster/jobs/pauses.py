"""Copies `maxwell pause` to a job's row, so that it outlasts a move or the loss of a node."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

if TYPE_CHECKING:
    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.records.api.models import Process


def store_pause(member: MemberContext, process: Process) -> None:
    """Queues the update, if the local `process` is the current attempt of a cluster job."""
    row = member.reconciler.jobs.get(process.name)
    if row is None or row.node != member.name or row.state == "ended":
        return
    node, fence, is_paused = row.node, row.fence, process.paused_by_user

    def change(now: JobRow) -> JobRow:
        # A pause carries over to the job's wait and to later attempts here. A resume applies only
        # to its own attempt, because a waiting job may have been paused anew.
        is_current = now.fence == fence and now.state != "waiting"
        follows = is_paused and (now.state == "waiting" or now.node == node)
        return replace(now, is_paused=is_paused) if is_current or follows else now

    member.rows.amend(row, change)
