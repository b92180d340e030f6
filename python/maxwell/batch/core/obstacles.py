"""Finds the `Obstacle` of a failed job, from which reports choose their advice."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from maxwell.records.judging import NOT_SCORED
from maxwell.records.model_bill import total

if TYPE_CHECKING:
    from maxwell.config import ProcessConfig
    from maxwell.records.api.models import Process
    from maxwell.records.judging import Obstacle
    from maxwell.records.model_bill import ModelBill

_AFTER_A_LIMIT: Final = frozenset({"exited", "wrong_answer", "judge_failed", "spend_max"})
"""The causes with which a job may end because a dollar limit cut or refused its call."""


def obstacle_of(config: ProcessConfig, exited: Process) -> Obstacle:
    """Returns an empty string if the job's cause says all that is known."""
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
    own = config.own_spend_max_microusd
    if own is not None:
        is_too_large = bill.refused and bill.counted_microusd + bill.wanted_microusd > own
        # The bill of a job that runs only a judge lacks what its command has spent.
        if is_judge or is_too_large or bill.may_have_reached(own):
            return "spend_max"
    if bill.may_have_reached(config.conversation_spend_max_microusd):
        return "conversation"
    return "other_limit"
