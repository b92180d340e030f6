"""Completes the attempts of releases up to 0.4.0, which recorded their work only in prose."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.records.exit_status import ExitStatus
from maxwell.records.judging import CLEAN_EXIT, AttemptWork, Judgement

if TYPE_CHECKING:
    from maxwell.records.task_results import TaskAttempt, TaskResult

_UNJUDGED_CAUSES: Final = frozenset({"energy_max", "kill_requested", "output_lost", "output_max"})
"""No judge follows these, and the reason for a kill is the user's own text."""
_NO_VERDICT: Final = "its judge gave no verdict"
_REJECTED: Final = "its judge rejected it"
_COMMAND_CODE: Final = re.compile(r"(?:^|after the job's )exit code (\d+)")


def inferred_work(attempt: TaskAttempt) -> AttemptWork | None:
    """Returns the work of a job whose status had no `judging`. An unknown exit code becomes 0."""
    if attempt.cause in _UNJUDGED_CAUSES:
        return None
    reason = attempt.reason
    command = CLEAN_EXIT
    if found := _COMMAND_CODE.search(reason):
        command = ExitStatus("finished", "exited", f"exit code {found[1]}", int(found[1]))
    if reason.startswith((_NO_VERDICT, f"not scored: {_REJECTED}")):
        return AttemptWork(command=command, awaits_judge=True)
    is_answer = bool(found) or reason.startswith(_REJECTED)
    if attempt.verdict == "interrupted":
        hindrance = Judgement("interrupted", attempt.cause, reason, attempt.exit_code)
        return AttemptWork(command=command, hindrance=hindrance) if is_answer else None
    if attempt.verdict == "unsolved" and not is_answer:  # A signal or a limit ended it.
        command = ExitStatus("finished", "exited", reason, attempt.exit_code or 1)
    return AttemptWork(command=command)


def completed(result: TaskResult) -> TaskResult:
    """Adds the cause and the work to each attempt that an earlier release has stored."""
    history = list(result.history)
    for position, attempt in enumerate(history):
        if attempt.cause or attempt.work is not None:
            continue
        if position == len(history) - 1:
            last = replace(attempt, cause=result.cause, exit_code=result.exit_code)
            history[position] = replace(last, work=inferred_work(last))
        elif not attempt.reason.startswith(_NO_VERDICT):  # A retry has replaced such an attempt.
            history[position] = replace(attempt, work=inferred_work(attempt))
    return replace(result, history=tuple(history))
