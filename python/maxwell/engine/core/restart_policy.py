"""Decides whether a job's `restart` option asks for another attempt."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.batch.core.judge import is_not_scored

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry


def policy_restarts(entry: ProcessEntry) -> bool:
    """Returns whether the restart policy asks for another attempt after a process's exit."""
    status = entry.exit_status
    assert status is not None
    if status.cause == "judge_failed":
        return False  # Another attempt would be paid for, and meet the same judge.
    if entry.job.kept is not None:
        return False  # It must never run the command.
    is_scored_task = entry.is_batch_job and bool(entry.config.judge or entry.config.escalate)
    if is_scored_task and is_not_scored(status):
        return False  # Its batch repeats it.
    match entry.config.restart:
        case "never":
            return False
        case "lost":
            return status.outcome == "lost" and status.cause != "results_missing"
        case "on-failure":
            return status.is_failure and entry.job.attempts.failures < entry.config.retries
        case "always":
            return True


def is_final_exit(entry: ProcessEntry) -> bool:
    """Returns whether neither the restart policy nor the next boot continues the exited job."""
    assert entry.exit_status is not None
    return entry.exit_status.cause != "node_shutdown" and not policy_restarts(entry)
