"""Tells a node that cannot start jobs from jobs that cannot start anywhere."""

from __future__ import annotations

import errno
from typing import TYPE_CHECKING, Final

from maxwell.cluster.core.job_status import process_of
from maxwell.errors import InternalError, MaxwellError

if TYPE_CHECKING:
    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.cluster.jobs.member_interface import MemberContext
    from maxwell.records.api import models as api

FOLLOW_S: Final = 10.0
"""A job that runs on a peer this long after its failure here has started there."""
FOLLOWED_MAX: Final = 8
REASON_LENGTH_MAX: Final = 200
_JOB_ERRNOS: Final = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.ENAMETOOLONG, errno.EINVAL)
"""Errors that the size or the names of one job's files can cause on a healthy node."""


def may_be_node_error(error: Exception) -> bool:
    """Returns whether a failure to prepare a job would affect other jobs too."""
    cause = error.__cause__ if isinstance(error, MaxwellError) else error
    if isinstance(cause, OSError):
        return cause.errno not in (None, *_JOB_ERRNOS)
    return isinstance(error, InternalError)


def may_be_node_failure(process: api.Process) -> bool:
    """Returns whether a process failed to start, and the engine does not blame the job."""
    return (process.outcome, process.cause) == ("lost", "start_failed")


class FailedStarts:
    """Counts a failed start against this node only if the job then runs on another."""

    def __init__(self, member: MemberContext) -> None:
        self._member = member
        self._followed = 0

    async def follow(self, row: JobRow, reason: str) -> None:
        """Waits for what becomes of a job that has just failed to start."""
        member, health = self._member, self._member.reconciler.health
        # A failure of an image or a card says nothing about other jobs.
        if row.vm is not None or row.gpus or self._followed >= FOLLOWED_MAX:
            return
        successes = health.successes
        self._followed += 1
        try:
            await member.rows.wait_until(
                lambda: member.jobs.get(row.name, row).state == "ended",
                timeout_s=FOLLOW_S,
                job=row.name,
            )
            now = await member.rows.find_job(row.name) or row
        finally:
            self._followed -= 1
        if now.id != row.id or now.node == member.name or health.successes != successes:
            return
        has_finished = now.state == "ended" and process_of(now, member.clock).outcome == "finished"
        if has_finished or now.state == "running":
            health.on_failed_start(row.id, reason[:REASON_LENGTH_MAX], member.now_ms())
