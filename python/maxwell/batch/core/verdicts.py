"""Decides the verdict of an attempt from its job's final status.

An attempt is *solved* if its job succeeded. If the job failed, `fair_chance` says whether the
attempt is *unsolved*, or *interrupted* because something else was to blame. `judgement_of` adds why
(`failure_of`) and what to remedy (`obstacle_of`). A *blocker* is a limit or a bad key that stops
the calls of all jobs. A *hindrance* is an interruption that replaces any judge's rejection.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple, cast

from msgspec.structs import replace

from maxwell.batch.core.fair_chance import ANSWERS, declines_score, had_fair_chance, is_spoiled
from maxwell.records.function_command import function_of
from maxwell.records.judge_rules import cut_reply_status
from maxwell.records.judging import NOT_SCORED, Judgement
from maxwell.records.model_bill import YIELDED_ERROR, error_status, total, unrecovered_error

if TYPE_CHECKING:
    from maxwell.batch.core.template import BatchTemplate
    from maxwell.config import ProcessConfig
    from maxwell.records.api.models import Process
    from maxwell.records.exit_causes import Cause
    from maxwell.records.exit_status import ExitStatus
    from maxwell.records.judging import Obstacle
    from maxwell.records.model_bill import ModelBill

_AFTER_A_LIMIT: Final = frozenset({"exited", "wrong_answer", "judge_failed", "spend_max"})
"""The causes with which a job may end because a dollar limit cut or refused its call."""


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
_NEEDS_CALL: Final = Failure("spend_max", "it needs a new model call, and the total is zero")
_REASON_LENGTH_MAX: Final = 500


def judgement_of(template: BatchTemplate, exited: Process | None, problem: str = "") -> Judgement:
    """Returns a job's verdict. `exited` is None if it could not start, because of `problem`."""
    if exited is None:
        reason = problem or "it could not be started"
        return Judgement("interrupted", "start_failed", reason[:_REASON_LENGTH_MAX])
    captures = exited.judging.captures if exited.judging else {}
    if (failure := failure_of(template, exited)) is None:
        return Judgement("solved", exit_code=exited.exit_code, **captures)
    verdict = "unsolved" if had_fair_chance(template.config, exited) else "interrupted"
    return Judgement(
        verdict,
        cause=failure.cause,
        reason=failure.reason[:_REASON_LENGTH_MAX],
        exit_code=exited.exit_code,
        obstacle=obstacle_of(template.config, exited),
        error=exited.error or "",
        missing_file=exited.missing_file or "",
        **captures,
    )


def hindrance_of(template: BatchTemplate, exited: Process, command: ExitStatus) -> Judgement | None:
    """Returns `AttemptWork.hindrance`, by supposing that a judge had rejected the command."""
    models = exited.judging.command_models if exited.judging else exited.models
    if not (models or exited.setback or command.error_kind or command.cause == "memory_max"):
        return None
    rejected = replace(
        exited,
        models=models,
        outcome=command.outcome,
        cause=command.cause,
        reason=command.reason,
        exit_code=command.exit_code,
        error=command.error,
        error_kind=command.error_kind,
        missing_file=command.missing_file,
    )
    if is_clean_exit(rejected):
        reason = "its judge rejected it"
        rejected = replace(rejected, cause="wrong_answer", reason=reason, exit_code=1)
    judgement = judgement_of(template, rejected)
    return judgement if judgement.verdict == "interrupted" else None


def failure_of(template: BatchTemplate, exited: Process) -> Failure | None:
    """Returns why a job did not solve its task, or None if it did.

    Without a judge, a job that exits with 0 has still failed if a limit cut one of its replies, or
    a limit of the whole batch refused one. With a judge, it has if its answer `is_spoiled`.
    """
    if total(exited.models).unrecorded:
        return _NEEDS_CALL
    is_success = is_clean_exit(exited)
    own = Failure(exited.cause or "", exited.reason or "")
    if template.config.judge:  # The judge has seen the work, whatever became of the calls.
        if is_success and not is_spoiled(template.config, exited):
            return None
        if exited.cause == "judge_failed" and not _is_judge_blocked(exited):
            return own
    bill = total(exited.models)
    if bill.blocker in BLOCKERS and (template.heeds_blockers or not is_success):
        return _blocked(bill)
    if exited.outcome != "finished":
        return own
    if bill.truncated:
        cut = cut_reply_status(template.config, bill)
        return Failure(cut.cause, cut.reason)
    if is_success and template.config.judge:
        return Failure("spend_max", "a model call was refused for lack of funds")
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


def was_held_up(exited: Process) -> bool:
    """Returns whether a command has failed after a pause or a wait that a repeat need not meet."""
    models = exited.judging.command_models if exited.judging else exited.models
    if exited.cause not in ANSWERS or blocker_of(exited):
        return False
    return bool(exited.setback) or any(model.last_error == YIELDED_ERROR for model in models)


def was_answered(exited: Process) -> bool:
    """Returns whether a model has answered any of a job's calls."""
    bill = total(exited.models)
    return bill.calls_or_reuses > bill.failed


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


def obstacle_of(config: ProcessConfig, exited: Process) -> Obstacle:
    """Names what a user must remedy, such as a limit; empty if the job's cause says all."""
    if exited.has_conflicts:
        return "conflict"
    if total(exited.models).unrecorded:
        return "unrecorded"
    if exited.cause == "judge_failed" and not _was_judge_denied(exited):
        if exited.judging and exited.judging.lacks_grade:
            return "no_grade"
        return "judge_declined" if exited.exit_code == NOT_SCORED else ""
    bill = total(exited.models)
    if bill.blocker:
        return cast("Obstacle", bill.blocker)
    if exited.cause == "spend_max":
        return "other_limit" if config.own_spend_max_microusd is None else "spend_max"
    # A refusal for lack of funds is the only kind that leaves `bill.refusal` empty.
    lacked_funds = bill.truncated or (bill.refused and not bill.refusal)
    if lacked_funds and exited.cause in _AFTER_A_LIMIT:
        return _reached_limit(config, bill, is_judge=exited.cause == "judge_failed")
    return ""


def _was_judge_denied(exited: Process) -> bool:
    """Returns whether any call of the judge, rather than the command, was blocked or cut."""
    bill = total(exited.models)
    command = total(exited.judging.command_models if exited.judging else ())
    if bill.blocker and not command.blocker:
        return True
    return bill.refused > command.refused or bill.truncated > command.truncated


def _reached_limit(config: ProcessConfig, bill: ModelBill, *, is_judge: bool) -> Obstacle:
    """Names the dollar limit that cut or refused a call: the job's, a conversation's or another."""
    own = config.own_spend_max_microusd
    if own is not None:
        is_too_large = bill.refused and bill.counted_microusd + bill.wanted_microusd > own
        # The bill of a job that runs only a judge lacks what its command has spent.
        if is_judge or is_too_large or bill.may_have_reached(own):
            return "spend_max"
    if bill.may_have_reached(config.conversation_spend_max_microusd):
        return "conversation"
    return "other_limit"
