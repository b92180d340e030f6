"""Decides which replies the next attempt of a job's row reuses. `JobRecordings` has a node's rules.

A *recording* is the transcript of an earlier process, whose model replies need no second payment.
An attempt that is reassigned may go on beside its successor for a while, with the same replies.
Only one of them is ever scored, because the cluster accepts the exit of no earlier fence.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.cluster.core.job_status import attempt_history
from maxwell.records.attempts import ATTEMPTS_MAX
from maxwell.records.recordings import RecordingSource

if TYPE_CHECKING:
    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.records.api.models import Process


def for_restart(row: JobRow, *, is_continued: bool) -> JobRow:
    """Prepares a row's next attempt, which reuses the replies so far only if `is_continued`."""
    row = with_recording(row) if is_continued else replace(row, recordings=())
    return replace(row, usage=row.usage.without_borrowed())


def with_recording(row: JobRow) -> JobRow:
    """Adds the current attempt, whose calls are in `JobRow.usage`, to a row's recordings."""
    if not row.pid or row.restart == "always":
        return row
    if row.judged is not None and not row.recordings:
        return row  # Its transcript begins with that of a judge whose replies it must not get.
    own = RecordingSource(row.node, row.pid, row.result_id, is_borrowed=False)
    return replace(row, recordings=(*row.recordings, own)[-ATTEMPTS_MAX:])


def with_last_process(status: Process, row: JobRow) -> Process:
    """Gives a job that was killed between two attempts the earlier one's process.

    Its task's history then names that process, whose replies `resume` reuses.
    """
    if status.pid or row.kill_reason is None or not row.own_recordings:
        return status
    node, pid = row.previous[-1]
    restarts = row.restarts - (row.vm_checkpoint is None)  # A VM's move is no restart.
    attempts = attempt_history(replace(row, node=node, previous=row.previous[:-1]))
    return replace(status, node=node, pid=pid, restarts=restarts, attempts=attempts)
