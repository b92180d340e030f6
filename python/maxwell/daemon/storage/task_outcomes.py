"""Turns the final status of a batch's job into the result of its task."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.records.model_bill import total
from maxwell.records.task_results import PIDS_MAX, TaskAttempt, TaskResult

if TYPE_CHECKING:
    from maxwell.api.models import Process
    from maxwell.config import ProcessConfig
    from maxwell.daemon.storage.batch_state import BatchTemplate
    from maxwell.records.exit_causes import Cause
    from maxwell.records.model_bill import ModelBill

BLOCKERS: Final[dict[str, tuple[Cause, str]]] = {
    "total": ("spend_max", "the batch's --total-spend-max does not cover a call"),
    "daily": ("spend_max", "the account's daily limit is spent"),
    "grant": ("budget_exhausted", "the grant's dollars are spent"),
    "credit": ("provider_credit", "the provider's credit or quota is exhausted"),
    "key": ("provider_key", "the provider rejected the key"),
}
"""The cause and the reason for each `Blocker`."""
_REASON_LENGTH_MAX: Final = 500
_ANSWERS: Final = frozenset({"exited", "wrong_answer", "signal", "trap", "timeout"})
"""The causes of a wrong answer, unless a model call has failed first."""
_OWN_LIMITS: Final = frozenset({"energy_max", "loop", "memory_max", "processes_max"})
_REQUEST_ERRORS: Final = ("400", "413", "422")
"""The statuses for which the job is to blame, as when it fills the model's context."""
_EARLY_MS: Final = 10_000
_NOT_RUN: Final = TaskResult(outcome="queued")


def blocker_of(exited: Process | None) -> str:
    """Returns what stopped a job's last model call and would stop any other job's, if anything."""
    blocker = "" if exited is None else total(exited.models).blocker
    return blocker if blocker in BLOCKERS else ""


def _cut_by(config: ProcessConfig, bill: ModelBill) -> tuple[Cause, str]:
    """Names the limits that may have shortened a job's reply."""
    if bill.may_have_reached(config.own_spend_max_microusd):
        return "spend_max", "--spend-max"
    if bill.may_have_reached(config.conversation_spend_max_microusd):
        return "spend_max", "--conversation-spend-max or another limit"
    if config.total_spend_max_microusd is not None:
        return "spend_max", "--total-spend-max or another limit"
    return "budget_exhausted", "its energy, a grant or a daily limit"


def _is_wrong_answer(config: ProcessConfig, exited: Process) -> bool:
    """Returns whether a failed job had its full chance, which includes using up its own limits."""
    bill = total(exited.models)
    if blocker_of(exited) or exited.cause not in {*_ANSWERS, *_OWN_LIMITS, "spend_max"}:
        return False
    if exited.cause in _OWN_LIMITS:
        return True
    if bill.truncated or bill.refused or exited.cause == "spend_max":
        limits = config.own_spend_max_microusd, config.conversation_spend_max_microusd
        if bill.calls and any(map(bill.may_have_reached, limits)):
            return True
        if bill.truncated or not (bill.calls and bill.refusal):
            return False
    errors = (model.last_error for model in exited.models if model.last_error)
    return all(error.startswith(_REQUEST_ERRORS) for error in errors)


def tests_its_node(exited: Process) -> bool:
    """Returns whether a cluster job's result says anything about the node that ran it."""
    causes = {*_ANSWERS, "start_failed", "judge_failed", "vm_failed"}
    return exited.cause in causes and not blocker_of(exited)


def failed_for_its_key(template: BatchTemplate, exited: Process) -> bool:
    return _add_job(template, exited, _NOT_RUN, "").cause in {"provider_key", "provider_credit"}


def is_early(config: ProcessConfig, exited: Process) -> bool:
    """Returns whether a job ended before a model answered it; if it may need none, in seconds."""
    bill = total(exited.models)
    return bill.calls <= bill.failed and (config.limits_cost or exited.age_ms < _EARLY_MS)


def task_result(
    template: BatchTemplate, exited: Process | None, before: TaskResult | None, problem: str = ""
) -> TaskResult:
    """Adds a job to its task's earlier result, except for the bits, which each attempt adds.

    `exited` is None if the job could not be started, because of `problem`. A job that exits with 0
    has still failed if a limit cut one of its replies, or a limit of the whole batch refused one.
    """
    before = before or _NOT_RUN
    result, config = _add_job(template, exited, before, problem), template.config
    failure = "unsolved" if exited and _is_wrong_answer(config, exited) else "interrupted"
    attempt = TaskAttempt(
        number=before.next_attempt,
        step=before.next_step if config.escalate else 0,
        verdict="solved" if result.outcome == "succeeded" else failure,
        reason=result.reason,
        pid=exited.pid if exited else 0,
        result_id=(exited and exited.result_id) or "",
        node=(exited and exited.node) or "",
        calls=result.calls - before.calls,
        cost_microusd=result.cost_microusd - before.cost_microusd,
        energy_uj=result.energy_uj - before.energy_uj,
    )
    return replace(result, history=(*before.history, attempt)[-PIDS_MAX:])


def _add_job(
    template: BatchTemplate, exited: Process | None, before: TaskResult, problem: str
) -> TaskResult:
    if exited is None:
        reason = (problem or "it could not be started")[:_REASON_LENGTH_MAX]
        fields = {"outcome": "failed", "cause": "start_failed", "reason": reason, "exit_code": None}
        return replace(before, **fields)
    bill, blocker = total(exited.models), blocker_of(exited)
    is_success = exited.outcome == "finished" and not exited.exit_code
    cause, reason = exited.cause or "", exited.reason or ""
    if template.config.judge and (is_success or cause == "judge_failed"):
        pass  # The judge has seen the work, whatever became of the calls.
    elif blocker and (template.heeds_blockers or not is_success):
        (cause, reason), is_success = BLOCKERS[blocker], False
        reason += f" ({bill.error})" if bill.error and blocker in {"credit", "key"} else ""
    elif exited.outcome == "finished" and bill.truncated:
        cause, limit = _cut_by(template.config, bill)
        reason, is_success = f"a reply was shortened to fit in {limit}", False
    elif exited.outcome == "finished":
        reason = reason if cause == "wrong_answer" else f"exit code {exited.exit_code}"
        reason += f", after the model error {bill.error}" if bill.error[:1].isdecimal() else ""
    pids = (*exited.attempts.pids, exited.pid) if exited.pid else ()
    return TaskResult(
        outcome="succeeded" if is_success else "failed",
        cause="" if is_success else cause,
        reason="" if is_success else reason[:_REASON_LENGTH_MAX],
        exit_code=exited.exit_code,
        attempts=before.attempts + exited.restarts + bool(exited.pid),
        calls=before.calls + bill.calls,
        input_tokens=before.input_tokens + bill.input_tokens,
        cached_tokens=before.cached_tokens + bill.cached_tokens,
        output_tokens=before.output_tokens + bill.output_tokens,
        cost_microusd=before.cost_microusd + bill.cost_microusd,
        unconfirmed_microusd=before.unconfirmed_microusd + bill.unconfirmed_microusd,
        energy_uj=before.energy_uj + exited.used_uj,
        model_uj=before.model_uj + bill.energy_uj,
        bits_q32=before.bits_q32,
        delay_ns=before.delay_ns + bill.delay_ns,
        pids=(*before.pids, *pids)[-PIDS_MAX:],
    )
