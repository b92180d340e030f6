"""Describes a portable job and the exit of its attempt to `records.exit_policy`."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from maxwell.records.api.models import Submission
from maxwell.records.exit_policy import ExitFacts, JobFacts

if TYPE_CHECKING:
    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.records.api.models import Process


def job_facts(row: JobRow, *, is_killed: bool = False) -> JobFacts:
    """Describes a job. `is_killed` adds a kill that its row may not have yet.

    A row does not say whether its batch escalates. That affects no restart, and the batch asks
    again once the job has ended.
    """
    return JobFacts(
        restart=row.restart,
        is_restart_implied=_is_restart_implied(row),
        retries=row.retries,
        failures=row.failures,
        is_killed=is_killed or row.kill_reason is not None,
        is_scored=row.has_follow_ups,
        is_portable_task=bool(row.batch),
    )


def exit_facts(row: JobRow | None, exited: Process) -> ExitFacts:
    """Describes the exit of an attempt, once its results have been saved."""
    is_kept = row is not None and _runs_scored_command(row) and bool(exited.result_id)
    has_verdict = bool(exited.judging and exited.judging.has_verdict)
    return ExitFacts(
        exited.outcome,
        exited.cause,
        exited.exit_code,
        limit_reached=exited.limit_reached,
        has_unjudged_work=is_kept and bool(exited.judging) and not has_verdict,
        has_verdict=is_kept and has_verdict,
    )


def _runs_scored_command(row: JobRow) -> bool:
    """Returns whether a job's batch scores it, and the job runs its command, not only a judge."""
    return row.has_follow_ups and row.judged is None


def _is_restart_implied(row: JobRow) -> bool:
    """Returns whether a row's `restart` is `lost` because its batch set that, not its user."""
    if row.restart != "lost" or not _runs_scored_command(row):
        return False
    submitted = msgspec.json.decode(row.work, type=Submission).process or {}
    return submitted.get("restart") != "lost"
