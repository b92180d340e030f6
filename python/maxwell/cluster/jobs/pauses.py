"""Copies `maxwell pause` to a job's row, so that it outlasts a move or the loss of a node."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

if TYPE_CHECKING:
    from maxwell.api.models import Process
    from maxwell.cluster.jobs.member_interface import MemberContext


def store_pause(member: MemberContext, process: Process) -> None:
    """Queues the update, if the local `process` is the current attempt of a cluster job."""
    row = member.reconciler.jobs.get(process.name)
    if row is None or row.node != member.name or row.state == "ended":
        return
    node, fence, is_paused = row.node, row.fence, process.paused_by_user
    member.reconciler.amend(
        row.name,
        row.id,
        lambda now: (
            replace(now, is_paused=is_paused)
            # A peer that has taken the job over knows better.
            if now.state == "waiting" or now.node == node or now.fence == fence
            else now
        ),
    )
    member.wake()
