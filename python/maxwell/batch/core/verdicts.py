"""Decides the verdict of an attempt from its job's final status, and adds it to the task's result.

An attempt is *solved* if its job succeeded, *unsolved* if the job failed after a full chance, and
*interrupted* if something else was to blame, such as the provider, the node or a shared limit.

In an escalation, `escalation.requeued` later changes the verdict to interrupted if the tallies of a
cluster show that the job's node may be broken.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from maxwell.records.model_bill import total
from maxwell.records.task_results import PIDS_MAX, TaskAttempt, TaskResult

if TYPE_CHECKING:
    from maxwell.api.models import Process
    from maxwell.batch.core.template import BatchTemplate
    from maxwell.config import ProcessConfig
    from maxwell.records.exit_causes import Cause
    from maxwell.records.model_bill import ModelBill
    from maxwell.records.task_results import Verdict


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
_REQUEST_ERRORS: Final = ("400", "413", "422")
"""The statuses for which the job is to blame, as when it fills the model's context."""
_REASON_LENGTH_MAX: Final = 500


def task_result(
    template: BatchTemplate, before: TaskResult, exited: Process | None, problem: str = ""
) -> TaskResult:
    """Adds an attempt to its task's result, except for the bits, which each process adds.

    `exited` is None if the job could not be started, because of `problem`.
    """
    step = before.next_step if template.config.escalate else 0
    if exited is None:
        failure = Failure("start_failed", problem or "it could not be started")
        result = replace(before, exit_code=None)
        attempt = TaskAttempt(number=before.next_attempt, step=step, verdict="interrupted")
    else:
        failure = failure_of(template, exited)
        result = _with_usage(before, exited)
        attempt = TaskAttempt(
            number=before.next_attempt,
            step=step,
            verdict=_verdict(template.config, exited, failure),
            pid=exited.pid,
            result_id=exited.result_id or "",
            node=exited.node or "",
            calls=result.calls - before.calls,
            cost_microusd=result.cost_microusd - before.cost_microusd,
            energy_uj=exited.used_uj,
        )
    if failure is None:
        result = replace(result, outcome="succeeded", cause="", reason="")
    else:
        reason = failure.reason[:_REASON_LENGTH_MAX]
        result = replace(result, outcome="failed", cause=failure.cause, reason=reason)
        attempt = replace(attempt, reason=reason)
    return replace(result, history=(*before.history, attempt)[-PIDS_MAX:])


def _verdict(config: ProcessConfig, exited: Process, failure: Failure | None) -> Verdict:
    if failure is None:
        return "solved"
    return "unsolved" if _had_full_chance(config, exited) else "interrupted"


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
        if exited.cause == "judge_failed":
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
    reason = own.reason if own.cause == "wrong_answer" else f"exit code {exited.exit_code}"
    if bill.error[:1].isdecimal():  # It starts with the provider's HTTP status.
        reason += f", after the model error {bill.error}"
    return Failure(own.cause, reason)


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
    if blocker_of(exited):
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
    errors = (model.last_error for model in exited.models if model.last_error)
    return all(error.startswith(_REQUEST_ERRORS) for error in errors)


def _with_usage(before: TaskResult, exited: Process) -> TaskResult:
    bill = total(exited.models)
    processes = exited.restarts
    pids = before.pids
    if exited.pid:  # A cluster job may end before any node has started it.
        processes += 1
        pids += (*exited.attempts.pids, exited.pid)
    return replace(
        before,
        exit_code=exited.exit_code,
        attempts=before.attempts + processes,
        calls=before.calls + bill.calls,
        input_tokens=before.input_tokens + bill.input_tokens,
        cached_tokens=before.cached_tokens + bill.cached_tokens,
        output_tokens=before.output_tokens + bill.output_tokens,
        cost_microusd=before.cost_microusd + bill.cost_microusd,
        unconfirmed_microusd=before.unconfirmed_microusd + bill.unconfirmed_microusd,
        energy_uj=before.energy_uj + exited.used_uj,
        model_uj=before.model_uj + bill.energy_uj,
        delay_ns=before.delay_ns + bill.delay_ns,
        pids=pids[-PIDS_MAX:],
    )
