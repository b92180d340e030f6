"""The phases of a job's row, and the transitions between them.

A job waits until a node claims it. That node starts an attempt, and after the exit either ends the
job or offers it again. If the node fails, the job's coordinator does that instead.

`JobAssignment` writes the offers and claims, `Coordination` and the two queues act on the phases
in which a job waits, and `OwnedJobs` on those in which this node has claimed it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, Literal

if TYPE_CHECKING:
    from maxwell.cluster.core.state_schema import JobRow

type Phase = Literal["unassigned", "offered", "declined", "reserved", "running", "ended"]
"""Refines the stored `JobRow.state`, in which the first three are all `waiting`."""

TRANSITIONS: Final[dict[Phase, tuple[Phase, ...]]] = {
    # It waits in a queue, or for an eligible node.
    "unassigned": ("offered", "reserved", "ended"),
    # `row.node` may claim it. The offer is withdrawn if that node does not.
    "offered": ("unassigned", "declined", "reserved", "ended"),
    # It has no offer, and the nodes in `row.refused` get none until the next round.
    "declined": ("unassigned", "offered", "reserved", "ended"),
    # `row.node` has claimed an attempt. A short one ends before its start is published.
    "reserved": ("unassigned", "offered", "declined", "running", "ended"),
    # The attempt has a process. Its node may claim the next one directly.
    "running": ("unassigned", "offered", "declined", "reserved", "ended"),
    # Only its bills and results remain to be settled.
    "ended": (),
}
"""The phases that one write may lead to. Any write may also stay in its phase."""


def phase_of(row: JobRow) -> Phase:
    if row.state != "waiting":
        return row.state
    if row.node:
        return "offered"
    return "declined" if row.refused else "unassigned"


def transition_error(before: JobRow | None, after: JobRow) -> str:
    """Describes a write that `TRANSITIONS` does not allow; empty for any other."""
    if before is None or (before.id, before.made_at) != (after.id, after.made_at):
        return ""  # A new submission takes the name.
    old, new = phase_of(before), phase_of(after)
    if new == old or new in TRANSITIONS[old]:
        return ""
    return f"BUG: job {after.name!r} went from {old} to {new}"
