"""Applies the rules of `maxwell.batch.core.judge` to a process that has ended."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.batch.core.judge import has_accepted, is_ended_from_outside, judged_status, needs_judge
from maxwell.records.exit_status import ExitStatus

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry


def is_judged_next(entry: ProcessEntry, status: ExitStatus) -> bool:
    """Returns whether a judge will continue a job whose command has ended with `status`."""
    if not entry.config.judge or entry.job.judged_exit is not None:
        return False
    return entry.job.kill_reason is None and needs_judge(status, is_judge=False)


def apply_judge(entry: ProcessEntry, status: ExitStatus) -> ExitStatus:
    """Returns the exit status of a job or of its judge, and sets `awaits_judge`."""
    if not entry.config.judge:
        return status
    command = entry.job.judged_exit
    if needs_judge(status, is_judge=command is not None):
        if entry.job.kill_reason is not None:
            return ExitStatus("killed", "kill_requested", entry.job.kill_reason)
        entry.awaits_judge = True
        return status
    if command is None or is_ended_from_outside(status):
        return status
    if command.outcome == "bankrupt":
        entry.limit_reached = True
    if has_accepted(status):
        entry.earnings.results += 1
    return judged_status(command, status)
