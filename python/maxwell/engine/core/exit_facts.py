"""Describes a process of this node to `records.exit_policy`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.records.exit_policy import ExitFacts, JobFacts, after_exit

if TYPE_CHECKING:
    from maxwell.config import AssignedJob
    from maxwell.engine.core.job import Job
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.records.exit_policy import Decision


def job_facts(config: AssignedJob, job: Job, *, is_attached: bool) -> JobFacts:
    """Describes a job. A portable one has no policy here, because its cluster restarts it."""
    is_task = bool(config.batch or config.cluster_batch)
    return JobFacts(
        restart=config.restart if job.kept is None else "never",  # The policy is the command's.
        retries=config.retries,
        failures=job.attempts.failures,
        is_killed=job.kill_reason is not None,
        is_attached=is_attached,
        is_scored=is_task and bool(config.judge or config.escalate),
        escalates=bool(config.escalate),
        is_portable_task=bool(config.cluster_batch),
    )


def exit_facts(entry: ProcessEntry, *, is_node_stopping: bool = False) -> ExitFacts:
    """Describes the exit of a process."""
    status = entry.exit_status
    assert status is not None, "BUG: the process has not exited"
    return ExitFacts(
        status.outcome,
        status.cause,
        status.exit_code,
        has_run=entry.placed and not (entry.waits.shortage or entry.waits.for_libraries),
        limit_reached=entry.limit_reached,
        needs_judge=entry.judge.is_next,
        has_verdict=entry.judge.has_verdict,
        is_node_stopping=is_node_stopping,
    )


def decision_for(entry: ProcessEntry, *, is_node_stopping: bool = False) -> Decision:
    """Returns what follows a process that has exited."""
    exited = exit_facts(entry, is_node_stopping=is_node_stopping)
    return after_exit(exited, job_facts(entry.config, entry.job, is_attached=entry.is_attached))
