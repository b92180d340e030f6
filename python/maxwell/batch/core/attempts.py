"""Writes a task's history: a new attempt, or a new verdict on the work of an earlier one.

An attempt's *work* is what its command has left for a judge. While work awaits a verdict, it is the
result's `judged_next`, and the task's next job runs only the judge. If a provider or a shared limit
denied the command a fair chance, the work has a *hindrance*, which replaces any rejection. A
rejection after a crash is *withheld* until the program proves to work. A new judge *withdraws* the
earlier verdict into `replaced`, and work that no judge will see is *abandoned*.

For example, if a job is cut short in its judge, `after_job` adds an interrupted attempt that awaits
a verdict. The next job adds no attempt, and `_judged_again` gives that one its verdict. For a new
judge, it is `withdrawn` and waits again. If its work is gone by then, it is `given_up`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, cast

from msgspec.structs import asdict, replace

from maxwell.batch.core.fair_chance import declines_score, is_spoiled
from maxwell.batch.core.judge_limits import with_reached_limit, without_reached_limits
from maxwell.batch.core.verdicts import hindrance_of, judgement_of, was_answered, was_held_up
from maxwell.records.energy_kind import rests_on_default
from maxwell.records.exit_status import ExitStatus
from maxwell.records.judge_rules import needs_judge
from maxwell.records.judging import (
    CLEAN_EXIT,
    NO_CAPTURES,
    NO_JUDGE_COST,
    NOT_SCORED,
    AttemptWork,
    JudgeCost,
    Judgement,
    KeptAttempt,
)
from maxwell.records.model_bill import total
from maxwell.records.old_batches import inferred_work
from maxwell.records.task_results import PIDS_MAX, TaskAttempt

if TYPE_CHECKING:
    from collections.abc import Container

    from maxwell.batch.core.template import BatchTemplate
    from maxwell.records.api.models import Process
    from maxwell.records.exit_causes import Cause
    from maxwell.records.model_bill import ModelBill
    from maxwell.records.task_results import TaskResult

WORK_GONE: Final = "restore_failed"
"""The cause of a job that was to run only a judge, but found the output or the files gone."""
_UNDELIVERED: Final = frozenset({"results_missing", "node_lost"})
_INTERRUPTS: Final = frozenset({"kill_requested", "node_shutdown"})
_WITHDRAWN: Final = Judgement("interrupted", "judge_failed", "the new judge has yet to judge it")
_LOST: Final = Judgement("interrupted", "output_lost", "its output is gone")


def after_job(
    template: BatchTemplate, before: TaskResult, exited: Process | None, problem: str = ""
) -> TaskResult:
    """Adds a job to its task's result, except for the bits, which each process adds.

    `exited` is None if the job could not be started, because of `problem`.
    """
    judgement = judgement_of(template, exited, problem)
    if (attempt := before.judged_next) is None:
        return _after_attempt(template, before, exited, judgement)
    result = replace(before, follow_ups=before.follow_ups + 1)  # The job ran only the judge.
    if exited is None:
        return with_attempt(result, _with_judgement(attempt, judgement))
    result = replace(_with_usage(result, exited), attempts=before.attempts)
    attempt = _with_cost(attempt, exited)
    if exited.cause == WORK_GONE:
        return given_up(result, attempt, judgement.reason)
    return with_attempt(result, _judged_again(attempt, exited, judgement))


def _after_attempt(
    template: BatchTemplate, before: TaskResult, exited: Process | None, judgement: Judgement
) -> TaskResult:
    step = before.next_step if template.config.escalate else 0
    attempt = TaskAttempt(number=before.next_attempt, step=step, verdict=judgement.verdict)
    attempt = _with_judgement(attempt, judgement)
    result = before
    if exited is not None:
        result = _with_usage(before, exited)
        work = _work_of(template, exited, attempt)
        has_declined = work is None and declines_score(template.config, exited)
        attempt = replace(
            _with_cost(attempt, exited),
            pid=exited.pid,
            result_id=exited.result_id or "",
            node=exited.node or "",
            work=work,
            # Declining after a model's reply uses up the try, unless the job was held up.
            is_discarded=has_declined and was_answered(exited) and not was_held_up(exited),
        )
        if _is_hindrance_to_blame(attempt, exited):
            attempt = with_verdict(attempt, judgement)
        elif attempt.awaits_judge:
            attempt = replace(attempt, verdict="interrupted")
    return _concluded(replace(result, history=(*before.history, attempt)[-PIDS_MAX:]))


def _work_of(template: BatchTemplate, exited: Process, attempt: TaskAttempt) -> AttemptWork | None:
    """Describes a job's work, or returns None if it has left nothing that any judge could score."""
    if exited.outcome is None or exited.cause == "results_missing":
        return None
    if is_spoiled(template.config, exited):
        return None
    if exited.judging:
        command = exited.judging.command
    elif exited.cause == "exited" and declines_score(template.config, exited):
        return None
    elif template.config.judge:
        return inferred_work(attempt)
    else:  # The batch can still be given a judge.
        cause = cast("Cause", exited.cause)
        reason = exited.reason or ""
        command = ExitStatus(exited.outcome, cause, reason, exited.exit_code, error=exited.error)
        if not needs_judge(command, is_judge=False):
            return None
    return AttemptWork(
        command=CLEAN_EXIT if command.is_clean else command,
        awaits_judge=bool(exited.judging) and not _has_verdict(exited),
        hindrance=hindrance_of(template, exited, command),
        reached_limits=with_reached_limit((), exited),
        judge_cost=_judge_cost(exited),
    )


def _judge_cost(exited: Process) -> JudgeCost:
    if not exited.judging or exited.judging.command_models == exited.models:
        return NO_JUDGE_COST
    job, command = total(exited.models), total(exited.judging.command_models)
    return _confirmed(job).plus(_confirmed(command), -1)


def _confirmed(bill: ModelBill) -> JudgeCost:
    return JudgeCost(
        bill.counted_microusd - bill.unconfirmed_microusd,
        bill.energy_uj + bill.borrowed_uj - bill.unconfirmed_uj,
    )


def _with_judge_cost(work: AttemptWork, exited: Process) -> AttemptWork:
    """Counts a judge-only job as the judge's latest run, or as a replaced one if it was cut off."""
    latest, replaced = _judge_cost(exited), work.judge_cost
    if not exited.judging or exited.judging.exit_code is None:
        latest, replaced = replaced, latest
    return replace(
        work, judge_cost=latest, replaced_judge_cost=work.replaced_judge_cost.plus(replaced)
    )


def _has_verdict(exited: Process) -> bool:
    return bool(exited.judging and exited.judging.has_verdict) and exited.cause not in _UNDELIVERED


def _is_hindrance_to_blame(attempt: TaskAttempt, exited: Process) -> bool:
    """Returns whether a hindered command was rejected, or has failed and left nothing to grade.

    The job's own status can hide this, because its bill includes the judge's successful calls.
    """
    work, judging = attempt.work, exited.judging
    if work is None or work.hindrance is None or not judging:
        return False
    if judging.lacks_grade:
        return bool(work.command.exit_code)
    return attempt.verdict == "unsolved" and not work.awaits_judge


def _judged_again(attempt: TaskAttempt, exited: Process, judgement: Judgement) -> TaskAttempt:
    work = attempt.work
    assert work is not None, "BUG: there was nothing to judge"
    work = replace(_with_judge_cost(work, exited), withheld=None)
    if exited.judging and exited.judging.exit_code is not None:
        work = replace(work, judge_pid=exited.pid, judge_result_id=exited.result_id or "")
    attempt = replace(attempt, work=work)
    if attempt.exit_code == NOT_SCORED and exited.cause in _INTERRUPTS:
        return attempt  # The judge's error says more than the end of its repeat.
    if not (_has_verdict(exited) or _is_hindrance_to_blame(attempt, exited)):  # It keeps waiting.
        limits = with_reached_limit(work.reached_limits, exited)
        attempt = replace(attempt, work=replace(work, reached_limits=limits))
        return _with_judgement(attempt, replace(judgement, verdict="interrupted"))
    return with_verdict(attempt, judgement)


def with_verdict(attempt: TaskAttempt, judgement: Judgement) -> TaskAttempt:
    """Ends an attempt's wait for its judge. The work's hindrance, if any, replaces a rejection."""
    work = attempt.work
    assert work is not None, "BUG: there was nothing to judge"
    if judgement.verdict != "solved":
        judgement = work.hindrance or replace(judgement, verdict="unsolved")
    work = replace(work, awaits_judge=False, withheld=None)
    return replace(_with_judgement(attempt, judgement), work=work)


def withheld(attempt: TaskAttempt, *, is_judge: bool) -> TaskAttempt:
    """Moves a rejection to `work.withheld`, since a broken set-up may have caused the crash."""
    if attempt.verdict != "unsolved" or attempt.work is None:
        return attempt
    rejection = _judgement_in(attempt)
    cause = "judge_failed" if is_judge else attempt.cause
    unscored = replace(rejection, verdict="interrupted", cause=cause, obstacle="crash")
    work = replace(attempt.work, awaits_judge=is_judge, withheld=rejection)
    return replace(_with_judgement(attempt, unscored), work=work)


def kept_attempt(attempt: TaskAttempt) -> KeptAttempt:
    """Describes an attempt for a job that runs only its judge. The job's node adds the logs.

    Earlier judges' calls are left out, because that job counts those that it reuses.
    """
    assert attempt.work is not None, "BUG: there is nothing to judge"
    judges = attempt.work.judge_cost.plus(attempt.work.replaced_judge_cost)
    return KeptAttempt(
        number=attempt.number,
        command_exit=attempt.work.command,
        cost_microusd=attempt.cost_microusd + attempt.borrowed_microusd - judges.cost_microusd,
        energy_uj=attempt.energy_uj + attempt.borrowed_uj - judges.energy_uj,
    )


def for_new_judge(attempt: TaskAttempt) -> TaskAttempt:
    """Returns an attempt without the limits and the crash that the last judge has met on it."""
    attempt = without_reached_limits(attempt)
    if attempt.work is None or not (attempt.awaits_judge and attempt.work.withheld):
        return attempt
    return replace(attempt, error="", obstacle="", work=replace(attempt.work, withheld=None))


def withdrawn(attempt: TaskAttempt) -> TaskAttempt:
    """Returns an attempt that awaits a new judge, if it has work that was judged."""
    attempt = for_new_judge(attempt)
    work = attempt.work
    if work is None or work.awaits_judge or work.is_abandoned or work.withheld is not None:
        return attempt
    old = _judgement_in(attempt)
    work = replace(work, awaits_judge=True, replaced=(*work.replaced, old), loss="")
    return replace(_with_judgement(attempt, _WITHDRAWN), work=work)


def unjudged(attempt: TaskAttempt, reason: str) -> TaskAttempt:
    """Returns an attempt as if its judge had failed."""
    assert attempt.work is not None, "BUG: there was nothing to judge"
    judgement = Judgement("interrupted", "judge_failed", reason, exit_code=1)
    work = replace(attempt.work, awaits_judge=True)
    return replace(_with_judgement(attempt, judgement), work=work)


def given_up(result: TaskResult, attempt: TaskAttempt, loss: str) -> TaskResult:
    """Ends an attempt's wait for a judge that will never see it.

    It keeps an earlier judge's verdict only if that is a rejection which led to a further attempt.
    """
    work = attempt.work
    assert work is not None, "BUG: there was nothing to judge"
    work = replace(work, awaits_judge=False, loss=loss)
    is_last = attempt.number == result.history[-1].number
    if work.replaced and work.replaced[-1].verdict != "solved" and not is_last:
        attempt = _with_judgement(attempt, work.replaced[-1])
        return with_attempt(
            result, replace(attempt, work=replace(work, replaced=work.replaced[:-1]))
        )
    if work.replaced:
        attempt = _with_judgement(attempt, Judgement("interrupted", WORK_GONE, loss))
    return with_attempt(result, replace(attempt, work=replace(work, is_abandoned=True)))


def without_lost_answer(result: TaskResult, lost_pids: Container[int]) -> TaskResult:
    """Takes back a success without a judge whose output is gone, unless it was paid for.

    Any other verdict stands. Otherwise, deleting a log would buy another try.
    """
    attempt = result.solution
    if attempt is None or attempt.pid not in lost_pids or attempt.calls:
        return result
    return with_attempt(result, replace(_with_judgement(attempt, _LOST), work=None))


def with_attempt(result: TaskResult, attempt: TaskAttempt) -> TaskResult:
    """Replaces the attempt of the same number."""
    history = tuple(attempt if one.number == attempt.number else one for one in result.history)
    return _concluded(replace(result, history=history))


def _concluded(result: TaskResult) -> TaskResult:
    """Gives a result the outcome that its history has, should the task get no further job."""
    attempt = result.deciding_attempt
    assert attempt is not None, "BUG: a task without attempts has no outcome"
    return replace(
        result,
        outcome="succeeded" if attempt.verdict == "solved" else "failed",
        cause=attempt.cause,
        reason=attempt.reason,
        exit_code=attempt.exit_code,
    )


def as_interrupted(attempt: TaskAttempt) -> TaskAttempt:
    """Withdraws an attempt's verdict and its grade, but keeps its cause."""
    return _with_judgement(attempt, replace(_judgement_in(attempt), verdict="interrupted"))


def _judgement_in(attempt: TaskAttempt) -> Judgement:
    return Judgement(*(getattr(attempt, name) for name in Judgement.__struct_fields__))


def _with_judgement(attempt: TaskAttempt, judgement: Judgement) -> TaskAttempt:
    if judgement.verdict == "interrupted":
        judgement = replace(judgement, **NO_CAPTURES)
    return replace(attempt, **asdict(judgement))


def _with_cost(attempt: TaskAttempt, exited: Process) -> TaskAttempt:
    bill = total(exited.models)
    return replace(
        attempt,
        calls=attempt.calls + bill.calls,
        cost_microusd=attempt.cost_microusd + bill.cost_microusd,
        energy_uj=attempt.energy_uj + exited.used_uj,
        unconfirmed_microusd=attempt.unconfirmed_microusd + bill.unconfirmed_microusd,
        unconfirmed_uj=attempt.unconfirmed_uj + bill.unconfirmed_uj,
        reused=attempt.reused + bill.reused,
        borrowed_microusd=attempt.borrowed_microusd + bill.borrowed_microusd,
        borrowed_uj=attempt.borrowed_uj + bill.borrowed_uj,
    )


def _with_usage(before: TaskResult, exited: Process) -> TaskResult:
    bill = total(exited.models)
    processes = exited.restarts
    pids = before.pids
    if exited.pid:  # A cluster job may end before any node has started it.
        processes += 1
        pids += (*exited.attempts.pids, exited.pid)
    return replace(
        before,
        attempts=before.attempts + processes,
        calls=before.calls + bill.calls,
        input_tokens=before.input_tokens + bill.input_tokens,
        cached_tokens=before.cached_tokens + bill.cached_tokens,
        output_tokens=before.output_tokens + bill.output_tokens,
        cost_microusd=before.cost_microusd + bill.cost_microusd,
        unconfirmed_microusd=before.unconfirmed_microusd + bill.unconfirmed_microusd,
        energy_uj=before.energy_uj + exited.used_uj,
        model_uj=before.model_uj + bill.energy_uj,
        unconfirmed_uj=before.unconfirmed_uj + bill.unconfirmed_uj,
        delay_ns=before.delay_ns + bill.delay_ns,
        pids=pids[-PIDS_MAX:],
        has_default_energy=(
            before.has_default_energy or rests_on_default(exited.models, exited.used_uj)
        ),
    )
