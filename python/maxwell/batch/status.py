"""Presents a batch to clients, which address it like a process."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.batch.core.judge_checks import TASKS_MIN
from maxwell.batch.core.node_tallies import avoided_nodes
from maxwell.batch.core.scores import with_scores
from maxwell.batch.views.scores import judge_error_text
from maxwell.engine.job_status import command_line
from maxwell.records.api.abridged_text import TEXT_BYTES_MAX
from maxwell.records.api.models import BatchProgress, Process
from maxwell.records.function_command import requires_grade
from maxwell.records.preload_bill import PreloadBill
from maxwell.records.uncounted_calls import no_calls_warning

if TYPE_CHECKING:
    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.batch.core.template import BatchTemplate


def batch_status(
    number: int,
    template: BatchTemplate,
    cursor: BatchCursor,
    wall_s: float,
    bytes_max: int = TEXT_BYTES_MAX,
) -> Process:
    """Returns a batch's status as an API model, with a command line of at most `bytes_max`."""
    config = template.config
    has_finished = not (cursor.queued(config.count) or cursor.active)
    state = "running" if cursor.last_index else "pending"
    outcome = reason = cause = exit_code = None
    if has_finished:
        state = "dead"
        outcome, reason, cause = cursor.cancellation or ("finished", None, "exited")
    if outcome == "finished":
        exit_code = 0 if _has_succeeded(cursor, config.count) else 1
    what, quoted = command_line(config, bytes_max)
    progress = _progress(template, cursor, has_finished=has_finished)
    warnings = _warnings(template, cursor, has_finished=has_finished)
    if progress.judge_error:
        warnings = (judge_error_text(progress), *warnings)
    preload = cursor.preload_bill or PreloadBill()
    return Process(
        name=config.name,
        pid=number,
        account=config.account,
        state=state,
        kind="command" if config.command else "module",
        what=what,
        quoted=quoted,
        submitted_at=template.submitted_at,
        age_ms=max(0, int((wall_s - template.submitted_s) * 1_000)),
        balance_credits=0,
        paid_credits=cursor.paid_credits + preload.paid_credits,
        earned_credits=cursor.earned_credits,
        energy_uj=cursor.energy_uj + preload.energy_uj,
        used_uj=cursor.used_uj + preload.used_uj,
        preload_bill=cursor.preload_bill,
        models=cursor.models,
        spend_max_microusd=config.own_spend_max_microusd,
        has_soft_limit=config.has_soft_limit,
        discounts=config.discounts,
        has_transcripts=config.has_transcripts,
        bits_q32=cursor.bits_q32,
        results=cursor.succeeded if config.judge or template.tasks else 0,
        power_mw=0,
        bid_ppm=0,
        price_ppm=0,
        memory_bytes=0,
        outcome=outcome,
        cause=cause,
        reason=reason,
        exit_code=exit_code,
        paused_by_user=cursor.paused_by is not None,
        warnings=warnings,
        fleet_warnings=template.fleet_warnings,
        image=(config.image or "default") if config.vm else "",
        vm_backend=template.vm_backend,
        directory_id=config.directory_id,
        batch=progress,
    )


def _has_succeeded(cursor: BatchCursor, count: int) -> bool:
    """Returns whether every task was solved, or else a pick has ended with nothing unscored."""
    if cursor.succeeded >= (cursor.tasks_max or count):
        return True
    pick = cursor.pick
    if pick is None or not (pick.has_ended and cursor.succeeded) or pick.unscored:
        return False
    return cursor.scores is not None and not cursor.scores.unscored.count


def taken_over(status: Process) -> Process:
    """Returns the last status that a node reports for a batch that another node now holds."""
    reason = "another node has taken it over"
    return replace(status, state="dead", outcome="lost", cause="node_lost", reason=reason)


def _warnings(
    template: BatchTemplate, cursor: BatchCursor, *, has_finished: bool
) -> tuple[str, ...]:
    warnings = (*template.warnings, *cursor.warnings)
    if cursor.models and (no_calls := no_calls_warning(template.config)) in warnings:
        partial = no_calls_warning(template.config, is_partial=True)
        warnings = tuple(partial if text == no_calls else text for text in warnings)
    has_made_no_call = has_finished and not cursor.models
    if has_made_no_call and cursor.no_calls_warning and cursor.no_calls_warning not in warnings:
        warnings += (cursor.no_calls_warning,)
    if cursor.omitted_warnings:
        warnings += (f"job warnings not shown: {cursor.omitted_warnings:,}",)
    if cursor.silent:
        warnings += (f"{cursor.describe_silent(template.config.name)}, which `resume` leaves out",)
    return warnings


def _progress(template: BatchTemplate, cursor: BatchCursor, *, has_finished: bool) -> BatchProgress:
    config = template.config
    queued = cursor.queued(config.count)
    skipped = cursor.unstarted(config.count) if cursor.has_picked else 0
    has_failed_everywhere = has_finished and not cursor.succeeded  # Then no node stands out.
    progress = BatchProgress(
        count=config.count,
        parallel=config.parallel or config.count,
        queued=queued,
        active=len(cursor.active),
        succeeded=cursor.succeeded,
        failed=cursor.failed,
        cancelled=cursor.unstarted(config.count) - queued - skipped + cursor.omitted,
        failed_indexes=tuple(sorted(cursor.failed_indexes)),
        earlier_successes=cursor.earlier_successes,
        earlier_truncated=cursor.earlier_truncated,
        failures=dict(cursor.failures),
        delays_ns=dict(cursor.delays_ns),
        total_spend_max_microusd=config.total_spend_max_microusd,
        columns=() if template.tasks is None else tuple(template.tasks.columns),
        vary=template.tasks.vary if template.tasks else {},
        id_column=template.tasks.id_column if template.tasks else "",
        task_folder=template.tasks.folder if template.tasks else "",
        run_id=template.tasks.run_id if template.tasks else "",
        has_exact_values=bool(template.tasks and template.tasks.has_exact_values),
        task_bytes=0 if template.tasks is None else template.tasks.size_bytes,
        escalate=config.escalate.partition("=")[0],
        steps=tuple(step.result for step in cursor.steps),
        curve=cursor.curve,
        avoided_nodes={} if has_failed_everywhere else avoided_nodes(cursor.nodes),
        silent_nodes=tuple(sorted({*cursor.silent.values()})),
        earlier_failures=cursor.earlier_failures,
        tasks_max=cursor.tasks_max,
        shuffle=cursor.shuffle,
        solved_min=cursor.solved_min,
        omitted=cursor.omitted,
        judge_error=_judge_error(cursor, has_finished=has_finished),
        has_judge=bool(config.judge),
        is_graded=requires_grade(config.grade),
        grade_max=config.grade_max,
        is_judge_suspect=cursor.is_judge_suspect,
        attempt_cost_microusd=_attempt_cost_microusd(cursor),
        pick=cursor.pick,
        skipped=skipped,
        code=template.code and template.code.versions,
        replay=config.replay,
        is_offline=config.is_offline,
    )
    return progress if cursor.scores is None else with_scores(progress, cursor.scores)


def _attempt_cost_microusd(cursor: BatchCursor) -> int:
    if cursor.steps:  # The batch escalates, so take the mean of its dearest step.
        return max(step.paid_microusd // max(1, step.paying_attempts) for step in cursor.steps)
    confirmed = sum(model.cost_microusd - model.unconfirmed_microusd for model in cursor.models)
    return confirmed // max(1, cursor.paying_tasks)


def _judge_error(cursor: BatchCursor, *, has_finished: bool) -> str:
    """Returns the output with which the judge keeps failing, unless it has accepted any task."""
    error = cursor.judge_error
    has_failed_all = has_finished and error.count >= cursor.failed
    is_repeated = error.count >= TASKS_MIN or has_failed_all
    return error.text if is_repeated and not cursor.succeeded else ""
