"""Ends the rows of a paused batch that wait for their first node.

The write competes with the nodes' claims, so a job either runs or is held back. The row records
which, and so does not depend on the node that holds the batch.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.cluster.core.job_status import encode_exit_record, exit_record_of, process_of
from maxwell.records.job_usage import NO_USAGE

if TYPE_CHECKING:
    from maxwell.cluster.core.state_schema import JobRow

_REASON: Final = "its batch was paused before it started"


def can_hold_back(row: JobRow) -> bool:
    """Returns whether a job waits, other than for a restart."""
    return row.state == "waiting" and not row.restarts and row.usage == NO_USAGE


def held_back(row: JobRow) -> JobRow:
    """Ends a job, unless a node has claimed it meanwhile."""
    if not can_hold_back(row):
        return row
    row = replace(row, state="ended", node="", folder_at="", refused=(), reason="")
    status = replace(process_of(row, None), outcome="killed", cause="run_ended", reason=_REASON)
    return replace(row, ending=encode_exit_record(status))


def was_held_back(row: JobRow) -> bool:
    ended = None if row.pid else exit_record_of(row.ending)
    return ended is not None and ended.cause == "run_ended"
