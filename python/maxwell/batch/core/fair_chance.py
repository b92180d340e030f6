"""The table that decides whether an attempt that has failed had a fair chance.

Only then is it unsolved. If Maxwell, the machine or the set-up took the chance away, the attempt
has no verdict, and repeating it is no extra try. The rows for an agent's own faults stand above
the excuses that a bad agent could provoke.

Some facts need more than one job: `crash_checks` and `judge_limits` compare a batch's attempts, and
`follow_ups` heeds the tallies of a cluster's nodes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.records.exit_policy import is_declined
from maxwell.records.judge_rules import provider_error
from maxwell.records.model_bill import SENT_LATE_ERROR, total

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.config import JobRequest, ProcessConfig
    from maxwell.records.api.models import Process
    from maxwell.records.model_bill import ModelBill

ANSWERS: Final = frozenset({"exited", "wrong_answer", "signal", "trap", "timeout"})
"""The causes of a wrong answer, unless something has hindered the job first."""
_OWN_LIMITS: Final = frozenset({"energy_max", "loop", "memory_max", "output_max", "processes_max"})


class _Job(NamedTuple):
    config: ProcessConfig
    exited: Process
    bill: ModelBill


def declines_score(config: JobRequest, exited: Process) -> bool:
    """Returns whether a command or its judge has reported an error that is worth a repeat."""
    if not (config.judge or config.escalate):
        return False
    return is_declined(exited.cause, exited.exit_code)


def _was_blocked(job: _Job) -> bool:
    """A limit or a key that all jobs share has stopped its last call."""
    return bool(job.bill.blocker)


def _needed_new_call(job: _Job) -> bool:
    """Its batch may only reuse replies."""
    return bool(job.bill.unrecorded)


def _has_declined(job: _Job) -> bool:
    return declines_score(job.config, job.exited)


def _reached_default_memory_limit(job: _Job) -> bool:
    return job.exited.cause == "memory_max" and job.config.has_default_memory_max


def _reached_own_limit(job: _Job) -> bool:
    """An endless agent ends in this way, also under the default budget."""
    return job.exited.cause in _OWN_LIMITS or bool(job.exited.has_spent_default_budget)


def _had_setback(job: _Job) -> bool:
    """It was paused or crowded, or `CodeWatch` has found one of its files missing."""
    return bool(job.exited.setback)


def _was_ended_from_outside(job: _Job) -> bool:
    """It was killed, or has lost its node, its memory, its credits, its answer or its judge."""
    return job.exited.cause not in ANSWERS and job.exited.cause != "spend_max"


def _was_denied_a_call(job: _Job) -> bool:
    return bool(job.bill.truncated or job.bill.refused) or job.exited.cause == "spend_max"


def _spent_own_dollars(job: _Job) -> bool:
    return _was_denied_a_call(job) and _may_have_spent_own_limit(job.config, job.bill)


def _met_shared_limit(job: _Job) -> bool:
    """A refusal that states its reason, such as a loop, is not for lack of funds."""
    return _was_denied_a_call(job) and bool(job.bill.truncated or not job.bill.refusal)


def _was_refused_every_call(job: _Job) -> bool:
    return _was_denied_a_call(job) and not job.bill.calls_or_reuses


def _answered_without_late_reply(job: _Job) -> bool:
    """A command that gives an answer may never have awaited the call."""
    is_late = provider_error(job.exited.models) == SENT_LATE_ERROR
    return is_late and job.exited.cause == "wrong_answer"


def _met_model_error(job: _Job) -> bool:
    """Its last call failed, other than for its content or length, or it gave up on a held call."""
    return bool(provider_error(job.exited.models))


def _lacked_variable_or_file(job: _Job) -> bool:
    """That includes a withheld key. `crash_checks` decides about the errors of a judge."""
    is_commands = job.exited.cause in {"exited", "signal", "timeout"}
    return is_commands and job.exited.error_kind in ("variable", "file")


_FAIR: Final = True
_UNFAIR: Final = False
_CHANCES: Final[tuple[tuple[Callable[[_Job], bool], bool], ...]] = (
    (_was_blocked, _UNFAIR),
    (_needed_new_call, _UNFAIR),
    (_has_declined, _UNFAIR),
    (_reached_default_memory_limit, _UNFAIR),
    (_reached_own_limit, _FAIR),
    (_was_ended_from_outside, _UNFAIR),
    (_spent_own_dollars, _FAIR),
    (_had_setback, _UNFAIR),
    (_met_shared_limit, _UNFAIR),
    (_was_refused_every_call, _UNFAIR),
    (_answered_without_late_reply, _FAIR),
    (_met_model_error, _UNFAIR),
    (_lacked_variable_or_file, _UNFAIR),
)
"""The first row that applies decides. If none does, the chance was fair."""


def had_fair_chance(config: ProcessConfig, exited: Process) -> bool:
    """Returns whether a job is to blame for its failure, which includes using up its own limits."""
    job = _Job(config, exited, total(exited.models))
    return next((is_fair for applies, is_fair in _CHANCES if applies(job)), _FAIR)


def is_spoiled(config: ProcessConfig, exited: Process) -> bool:
    """Returns whether a shared limit has changed a command's answer, so that no verdict holds.

    An answer that is accepted although a later call was refused stands, unless it has a grade.
    """
    judging = exited.judging
    bill = total(judging.command_models if judging else exited.models)
    if bill.unrecorded:
        return True
    is_graded = bool(judging) and judging.grade is not None
    lacked_funds = bill.truncated or (is_graded and bill.refused and not bill.refusal)
    return bool(lacked_funds) and not _may_have_spent_own_limit(config, bill)


def _may_have_spent_own_limit(config: ProcessConfig, bill: ModelBill) -> bool:
    limits = (config.own_spend_max_microusd, config.conversation_spend_max_microusd)
    return bool(bill.calls_or_reuses) and any(map(bill.may_have_reached, limits))
