"""Decides which exits go to a job's judge, and turns the judge's exit into the job's."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.engine.core.exit_status import ExitStatus

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry

_JUDGED_CAUSES: Final = frozenset(
    {"exited", "signal", "timeout", "spend_max", "loop", "memory_max", "processes_max"}
)
"""The job ended by itself or at a limit that leaves funds for a judge. Its work may be right."""
_OUTSIDE_CAUSES: Final = {"kill_requested", "grant_ended", "node_lost", "reassigned", "migrated"}
_SHELL_FAILURES: Final = {126: "a program is not executable", 127: "a program was not found"}
_INTERRUPTIONS: Final = {129: "SIGHUP", 130: "SIGINT", 137: "SIGKILL", 143: "SIGTERM"}
"""A shell's codes for signals from outside. A crash of the code under test is a wrong answer."""


def is_judged_next(entry: ProcessEntry, status: ExitStatus) -> bool:
    """Returns whether a judge will continue a job that has ended with `status`."""
    is_due = entry.config.judge and entry.job.judged_exit is None and entry.job.kill_reason is None
    return bool(is_due) and status.cause in _JUDGED_CAUSES


def apply_judge(entry: ProcessEntry, status: ExitStatus) -> ExitStatus:
    """Returns the exit status of a job or of its judge, and sets `awaits_judge`."""
    if not entry.config.judge:
        return status
    job = entry.job.judged_exit
    if status.cause in (_JUDGED_CAUSES if job is None else {"node_shutdown"}):
        if entry.job.kill_reason is not None:
            return ExitStatus("killed", "kill_requested", entry.job.kill_reason)
        entry.awaits_judge = True
        return status
    if job is None or status.cause in _OUTSIDE_CAUSES:
        return status
    entry.limit_reached |= job.outcome == "bankrupt"
    if problem := _problem(status):
        reason = f"its judge gave no verdict: {problem}"
        return ExitStatus("trapped", "judge_failed", reason, status.exit_code or None)
    if not status.exit_code:
        entry.earnings.results += 1
        return ExitStatus("finished", "exited", "its judge accepted it", 0)
    if job.cause != "exited":
        return job
    reason = f"its judge rejected it with exit code {status.exit_code}"
    reason += f", after the job's exit code {job.exit_code}" if job.exit_code else ""
    return ExitStatus("finished", "wrong_answer", reason, status.exit_code)


def _problem(status: ExitStatus) -> str:
    """Returns why a judge's exit is no verdict; empty if it is one."""
    code = status.exit_code or 0
    if status.cause not in {"exited", "signal"}:
        return status.reason or status.cause
    if code in _SHELL_FAILURES:
        return f"{_SHELL_FAILURES[code]} (exit code {code})"
    if code in _INTERRUPTIONS:
        return f"received {_INTERRUPTIONS[code]}"
    return status.reason if status.cause == "signal" and not code else ""
