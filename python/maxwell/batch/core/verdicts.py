"""Decides the verdict of an attempt from its job's final status.

An attempt is *solved* if its job succeeded, *unsolved* if the job failed after a full chance, and
*interrupted* if something else was to blame, such as the provider, the node or a shared limit.

In an escalation, `follow_ups` later changes the verdict to interrupted if the tallies of a
cluster show that the job's node may be broken.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from maxwell.batch.core.judge import provider_error
from maxwell.batch.core.obstacles import obstacle_of
from maxwell.records.exit_policy import is_declined
from maxwell.records.function_command import function_of
from maxwell.records.judging import Judgement
from maxwell.records.model_bill import (
    SENT_LATE_ERROR,
    YIELDED_ERROR,
    error_status,
    total,
    unrecovered_error,
)

if TYPE_CHECKING:
    from maxwell.api.models import Process
    from maxwell.batch.core.template import BatchTemplate
    from maxwell.config import ProcessConfig
    from maxwell.records.exit_causes import Cause
    from maxwell.records.exit_status import ExitStatus
    from maxwell.records.model_bill import ModelBill


class Failure(NamedTuple):
    """Why an attempt did not solve its task."""

    cause: Cause | str
    reason: str


BLOCKERS: Final = {
    "total": Failure("spend_max", "the batch's --total-spend-max does not cover a call"),
    "daily": Failure("spend_max", "the account's daily limit is spent"),
    "grant": Failure("budget_exhausted", "the grant's dollars are spent"),
    "credit": Failure("provider_credit", "the provider's credit or quota is exhausted"),
    "key": Failure("provider_key", "the provider rejected the key"),
}
"""The failure for each `Blocker`."""
ANSWERS: Final = frozenset({"exited", "wrong_answer", "signal", "trap", "timeout"})
"""The causes of a wrong answer, unless a model call has failed first."""
_OWN_LIMITS: Final = frozenset({"energy_max", "loop", "memory_max", "processes_max"})
_REASON_LENGTH_MAX: Final = 500


def judgement_of(template: BatchTemplate, exited: Process | None, problem: str = "") -> Judgement:
    """Returns a job's verdict. `exited` is None if it could not start, because of `problem`."""
    if exited is None:
        reason = problem or "it could not be started"
        return Judgement("interrupted", "start_failed", reason[:_REASON_LENGTH_MAX])
    grade = exited.judging.grade if exited.judging else None
    if (failure := failure_of(template, exited)) is None:
        return Judgement("solved", exit_code=exited.exit_code, grade=grade)
    verdict = "unsolved" if _had_full_chance(template.config, exited) else "interrupted"
    reason = failure.reason[:_REASON_LENGTH_MAX]
    obstacle = obstacle_of(template.config, exited)
    return Judgement(verdict, failure.cause, reason, exited.exit_code, obstacle, grade)


def hindrance_of(template: BatchTemplate, exited: Process, command: ExitStatus) -> Judgement | None:
    """Returns `AttemptWork.hindrance`, by supposing that a judge had rejected the command."""
    models = exited.judging.command_models if exited.judging else exited.models
    if not models:
        return None
    rejected = replace(
        exited,
        models=models,
        outcome=command.outcome,
        cause=command.cause,
        reason=command.reason,
        exit_code=command.exit_code,
    )
    if is_clean_exit(rejected):
        reason = "its judge rejected it"
        rejected = replace(rejected, cause="wrong_answer", reason=reason, exit_code=1)
    judgement = judgement_of(template, rejected)
    return judgement if judgement.verdict == "interrupted" else None


def failure_of(template: BatchTemplate, exited: Process) -> Failure | None:
    """Returns why a job did not solve its task, or None if it did.

    Without a judge, a job that exits with 0 has still failed if a limit cut one of its replies, or
    a limit of the whole batch refused one.
    """
    is_success = is_clean_exit(exited)
    own = Failure(exited.cause or "", exited.reason or "")
    if template.config.judge:  # The judge has seen the work, whatever became of the calls.
        if is_success:
            return None
        if exited.cause == "judge_failed" and not _is_judge_blocked(exited):
            return own
    bill = total(exited.models)
    if bill.blocker in BLOCKERS and (template.heeds_blockers or not is_success):
        return _blocked(bill)
    if exited.outcome != "finished":
        return own
    if bill.truncated:
        cause, limit = _cut_by(template.config, bill)
        return Failure(cause, f"a reply was shortened to fit in {limit}")
    if is_success:
        return None
    has_raised = exited.exit_code == 1 and bool(function_of(template.config.command))
    is_explained = own.cause == "wrong_answer" or has_raised
    reason = own.reason if is_explained else f"exit code {exited.exit_code}"
    if declines_score(template.config, exited):
        reason = f"not scored: {reason}"
    error = unrecovered_error(exited.models)
    if error_status(error) is not None:
        reason += f", after the model error {error}"
    elif total(exited.judging.command_models if exited.judging else exited.models).reached_own_max:
        reason += ", after a reply was cut at the agent's own maximum"
    return Failure(own.cause, reason)


def _is_judge_blocked(exited: Process) -> bool:
    if not exited.judging or total(exited.judging.command_models).blocker:
        return False
    return bool(blocker_of(exited))


def declines_score(config: ProcessConfig, exited: Process) -> bool:
    """Returns whether a command or its judge has reported an error that is worth a repeat."""
    if not (config.judge or config.escalate):
        return False
    return is_declined(exited.cause, exited.exit_code)


def failed_by_yielding(exited: Process) -> bool:
    """Returns whether a command has failed because its batch's weight kept a call waiting."""
    models = exited.judging.command_models if exited.judging else exited.models
    if exited.cause not in ANSWERS or blocker_of(exited):
        return False
    return any(model.last_error == YIELDED_ERROR for model in models)


def was_answered(exited: Process) -> bool:
    """Returns whether a model has answered any of a job's calls."""
    bill = total(exited.models)
    return bill.calls > bill.failed


def is_clean_exit(exited: Process) -> bool:
    return exited.outcome == "finished" and not exited.exit_code


def blocker_of(exited: Process | None) -> str:
    """Returns what stopped a job's last model call and would stop any other job's, if anything."""
    blocker = "" if exited is None else total(exited.models).blocker
    return blocker if blocker in BLOCKERS else ""


def _blocked(bill: ModelBill) -> Failure:
    failure = BLOCKERS[bill.blocker]
    if bill.error and bill.blocker in {"credit", "key"}:
        return Failure(failure.cause, f"{failure.reason} ({bill.error})")
    return failure


def _cut_by(config: ProcessConfig, bill: ModelBill) -> tuple[Cause, str]:
    """Names the limits that may have shortened a job's reply."""
    if bill.may_have_reached(config.own_spend_max_microusd):
        return "spend_max", "--spend-max"
    if bill.may_have_reached(config.conversation_spend_max_microusd):
        return "spend_max", "--conversation-spend-max or another limit"
    if config.total_spend_max_microusd is not None:
        return "spend_max", "--total-spend-max or another limit"
    return "budget_exhausted", "its energy, a grant or a daily limit"


def _had_full_chance(config: ProcessConfig, exited: Process) -> bool:
    """Returns whether a job is to blame for its failure, which includes using up its own limits."""
    if blocker_of(exited) or declines_score(config, exited):
        return False
    if exited.cause in _OWN_LIMITS:
        return True
    if exited.cause not in ANSWERS and exited.cause != "spend_max":
        return False
    bill = total(exited.models)
    if bill.truncated or bill.refused or exited.cause == "spend_max":
        own_limits = (config.own_spend_max_microusd, config.conversation_spend_max_microusd)
        if bill.calls and any(map(bill.may_have_reached, own_limits)):
            return True
        lacked_funds = bill.truncated or not bill.refusal
        if lacked_funds or not bill.calls:
            return False
    error = provider_error(exited.models)
    if error == SENT_LATE_ERROR:  # A command that gives an answer may never have awaited the call.
        return exited.cause == "wrong_answer"
    return not error
