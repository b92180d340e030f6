"""Decides which exits go to a job's judge, and turns the judge's exit into the job's.

The engine applies this on the node that runs the job, whether or not the job belongs to a batch.
"""

from __future__ import annotations

from typing import Final

from maxwell.records.exit_status import ExitStatus

SHELL_FAILURES: Final = {126: "a program is not executable", 127: "a program was not found"}
_JUDGED_CAUSES: Final = frozenset(
    {"exited", "signal", "timeout", "spend_max", "loop", "memory_max", "processes_max"}
)
"""The job ended by itself or at a limit that leaves funds for a judge. Its work may be right."""
_OUTSIDE_CAUSES: Final = {"kill_requested", "grant_ended", "node_lost", "reassigned", "migrated"}
_INTERRUPTIONS: Final = {129: "SIGHUP", 130: "SIGINT", 137: "SIGKILL", 143: "SIGTERM"}
"""A shell's codes for signals from outside. A crash of the code under test is a wrong answer."""


def needs_judge(status: ExitStatus, *, is_judge: bool) -> bool:
    """Returns whether a judge runs after an exit. One that a shutdown has stopped runs again."""
    if is_judge:
        return status.cause == "node_shutdown"
    return status.cause in _JUDGED_CAUSES


def is_ended_from_outside(judge: ExitStatus) -> bool:
    """Returns whether the whole job was ended while its judge ran, so that this status stands."""
    return judge.cause in _OUTSIDE_CAUSES


def has_accepted(judge: ExitStatus) -> bool:
    return not (judge.exit_code or _problem(judge))


def judged_status(command: ExitStatus, judge: ExitStatus) -> ExitStatus:
    """Returns the final status of a job, given how its command and then its judge have ended."""
    if has_accepted(judge):
        return ExitStatus("finished", "exited", "its judge accepted it", 0)
    if problem := _problem(judge):
        reason = f"its judge gave no verdict: {problem}"
        return ExitStatus("trapped", "judge_failed", reason, judge.exit_code or None)
    if command.cause != "exited":
        return command
    reason = f"its judge rejected it with exit code {judge.exit_code}"
    if command.exit_code:
        reason += f", after the job's exit code {command.exit_code}"
    return ExitStatus("finished", "wrong_answer", reason, judge.exit_code)


def _problem(judge: ExitStatus) -> str:
    """Returns why a judge's exit is no verdict; empty if it is one."""
    code = judge.exit_code or 0
    if judge.cause not in {"exited", "signal"}:
        return judge.reason or judge.cause
    if code in SHELL_FAILURES:
        return f"{SHELL_FAILURES[code]} (exit code {code})"
    if code in _INTERRUPTIONS:
        return f"received {_INTERRUPTIONS[code]}"
    if judge.cause == "signal" and not code:
        return judge.reason or judge.cause
    return ""
