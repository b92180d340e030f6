"""Decides which exits go to a job's judge, and turns the judge's exit into the job's.

The engine applies this on the node that runs the job, whether or not the job belongs to a batch.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.records.exit_status import ExitStatus
from maxwell.records.judging import CLEAN_EXIT, NOT_SCORED
from maxwell.records.model_bill import total
from maxwell.records.request_errors import is_about_input

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.config import ProcessConfig
    from maxwell.records.exit_causes import Cause
    from maxwell.records.model_bill import ModelBill

SHELL_FAILURES: Final = {126: "a program cannot be used", 127: "a program was not found"}
_JUDGED_CAUSES: Final = frozenset(
    {"exited", "signal", "timeout", "spend_max", "loop", "memory_max", "processes_max"}
)
"""The job ended by itself or at a limit that leaves funds for a judge. Its work may be right."""
_OUTSIDE_CAUSES: Final = {"kill_requested", "grant_ended", "node_lost", "reassigned", "migrated"}
_INTERRUPTIONS: Final = {129: "SIGHUP", 130: "SIGINT", 137: "SIGKILL", 143: "SIGTERM"}
"""A shell's codes for signals from outside. A crash of the code under test is a wrong answer."""
CRASH_WARNING: Final = (
    "its judge crashed instead of rejecting an answer, which counts as wrong; if the judge runs "
    "the answer's code, the error may be the answer's own; `maxwell logs JOB` has it"
)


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
        return _without_verdict(judge, problem)
    if command.cause != "exited":
        return command
    reason = f"its judge rejected it with exit code {judge.exit_code}"
    if command.exit_code:
        reason += f", after the job's exit code {command.exit_code}"
    return ExitStatus("finished", "wrong_answer", reason, judge.exit_code)


def judged_task_status(
    command: ExitStatus, judge: ExitStatus, judge_models: Sequence[ModelBill]
) -> ExitStatus:
    """Like `judged_status`, for a batch's job, whose errors must not count as wrong answers.

    An acceptance stands unless a limit cut a reply to the judge. A rejection is no verdict if the
    judge declined, had trouble with its model calls or was paused. Otherwise the job has failed,
    with its command's status if that had failed too.
    """
    if has_accepted(judge) and total(judge_models).truncated:
        return _without_verdict(judge, "a limit had shortened its model's reply")
    if has_accepted(judge) or _problem(judge):
        return judged_status(command, judge)
    if is_not_scored(judge):
        return _without_verdict(judge, f"not scored (exit code {NOT_SCORED})")
    if problem := _call_problem(judge_models):
        return _without_verdict(judge, f"exit code {judge.exit_code}, after {problem}")
    if judge.setback == "paused":  # Its own timeout for the answer's code may have expired.
        return _without_verdict(judge, f"exit code {judge.exit_code}, after a pause")
    # The command lacked a file or variable, but exited with 0. The status keeps that error.
    if command.error_kind in ("file", "variable") and command.is_clean:
        return replace(command, reason="its judge rejected it", exit_code=judge.exit_code)
    return command if command.exit_code else judged_status(command, judge)


def heeding_outage(status: ExitStatus) -> ExitStatus:
    """Takes back the rejection of a batch's judge whose own client could not reach its model."""
    if status.cause != "wrong_answer" or status.error_kind != "outage":
        return status
    return replace(_without_verdict(status, "it could not reach its model"), error=status.error)


def heeding_key_problem(status: ExitStatus, problem: str) -> ExitStatus:
    """Takes back the rejection of a batch's judge that a dollar limit has kept from its model."""
    if status.cause != "wrong_answer" or not problem:
        return status
    return replace(_without_verdict(status, problem), error=status.error)


def crashed_status(rejected: ExitStatus, crash: str) -> ExitStatus:
    """Names the crash with which a judge has rejected an answer. The verdict stays."""
    reason = f"its judge crashed with {crash} (exit code {rejected.exit_code})"
    return replace(rejected, reason=reason)


def raised_status(failed: ExitStatus, error: str) -> ExitStatus:
    """Names the exception with which a job's function has failed."""
    reason = f"its function raised {error}"
    return ExitStatus(failed.outcome, failed.cause, reason, failed.exit_code)


def ungraded_status() -> ExitStatus:
    """Returns the status of a job whose judge has accepted it without the grade that it needs."""
    problem = "it exited with 0, but --grade found no number in its output"
    return _without_verdict(CLEAN_EXIT, problem)


def reached_limit(
    judge: ExitStatus,
    judge_models: Sequence[ModelBill],
    *,
    was_kept_by_calls: bool,
    has_spent_funds: bool,
) -> str:
    """Returns the limit that stopped a judge, or an empty string if something else may be to blame.

    A judge whose model call has failed may use up its time or energy while it waits to repeat it.
    """
    match judge.cause:
        case "memory_max" | "processes_max":
            is_reached = True
        case "timeout":
            is_hindered = was_kept_by_calls or judge.setback == "crowded"
            is_reached = not (is_hindered or _call_problem(judge_models))
        case "energy_max":
            is_reached = not _call_problem(judge_models)
        case "budget_exhausted":
            is_reached = has_spent_funds and not _call_problem(judge_models)
        case _:
            is_reached = False
    return judge.cause if is_reached else ""


def is_not_scored(status: ExitStatus) -> bool:
    """Returns whether a command or a judge has exited with the code for "not scored"."""
    return status.cause == "exited" and status.exit_code == NOT_SCORED


def provider_error(models: Sequence[ModelBill]) -> str:
    """Returns the error of a model's last call, unless its content or length was to blame."""
    errors = (model.last_error for model in models if model.last_error)
    return next((error for error in errors if not is_about_input(error)), "")


def _call_problem(models: Sequence[ModelBill]) -> str:
    """Returns why a judge's model calls have not given it a full answer; empty if they have."""
    if error := provider_error(models):
        return f"the model error {error}"
    bill = total(models)
    if bill.truncated:
        return "a limit had shortened a model's reply"
    if bill.blocker or (bill.refused and not bill.refusal):
        return "a model call was refused for lack of funds"
    if bill.unrecorded or (bill.refused and not bill.calls_or_reuses):
        return f"a model call was refused: {bill.refusal}"
    return ""


def _without_verdict(judge: ExitStatus, problem: str) -> ExitStatus:
    reason = f"its judge gave no verdict: {problem}"
    return ExitStatus("trapped", "judge_failed", reason, judge.exit_code or None)


def _problem(judge: ExitStatus) -> str:
    """Returns why a judge's exit is no verdict; empty if it is one."""
    code = judge.exit_code or 0
    has_code = judge.cause == "exited" or (judge.cause == "signal" and code)
    if not has_code:
        return judge.reason or judge.cause
    if code in SHELL_FAILURES:
        return f"{SHELL_FAILURES[code]} (exit code {code})"
    if code in _INTERRUPTIONS:
        return f"received {_INTERRUPTIONS[code]}"
    return ""


def cut_reply_status(config: ProcessConfig, bill: ModelBill) -> ExitStatus:
    """Returns the status of a job that has failed because a limit cut one of its replies."""
    cause, limit = _cut_by(config, bill)
    return ExitStatus("bankrupt", cause, f"a reply was shortened to fit in {limit}")


def _cut_by(config: ProcessConfig, bill: ModelBill) -> tuple[Cause, str]:
    """Names the limits that may have shortened a job's reply."""
    if bill.may_have_reached(config.own_spend_max_microusd):
        return "spend_max", "--spend-max"
    if bill.may_have_reached(config.conversation_spend_max_microusd):
        return "spend_max", "--conversation-spend-max or another limit"
    if config.total_spend_max_microusd is not None:
        return "spend_max", "--total-spend-max or another limit"
    return "budget_exhausted", "its energy, a grant or a daily limit"
