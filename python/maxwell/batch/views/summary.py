"""Lists and sums up what a client addresses by name, which may be a job or a batch."""

from __future__ import annotations

from textwrap import wrap
from typing import TYPE_CHECKING, Final

from maxwell.batch.views.advice import cut_warning, ending_hint
from maxwell.batch.views.code_format import version_lines
from maxwell.batch.views.explanation import detail_lines, excess_lines
from maxwell.batch.views.failures import failure_lines
from maxwell.batch.views.pick_text import pick_clause
from maxwell.batch.views.scores import (
    judge_error_text,
    loss_text,
    run_counts,
    score_notes,
    score_text,
)
from maxwell.config.variants import original_task
from maxwell.records.api.batch_progress import progress_of, scores_of
from maxwell.records.model_bill import total
from maxwell.units import format_cost, format_count
from maxwell.views.column_fitting import Column, plain_lines, short_name
from maxwell.views.discount_format import discount_lines
from maxwell.views.limit_advice import soft_limit_advice
from maxwell.views.model_call_format import (
    confirmed_split,
    overrun_lines,
    spending_line,
    total_energy_line,
    uncounted_text,
)
from maxwell.views.number_format import joules, seconds
from maxwell.views.process_list_format import cost_columns, job_lines, job_status_text, wait_columns
from maxwell.views.rate_limit_format import delay_parts, wait_lines
from maxwell.views.status_text import model_error_suffix

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.records.api.models import BatchProgress, Process

_COUNTERS = {"queued": 0, "active": 0, "solved": 0, "unsolved": 0, "unscored": 0, "skipped": 2}
"""The counts to show, with their column ranks."""
_JUDGE_OBSTACLES: Final = ("judge_failed", "judge_declined", "no_grade")


def process_lines(processes: Sequence[Process], width: int | None) -> list[str]:
    """Returns a table of the jobs, followed by a table of the batches, if any."""
    jobs = [p for p in processes if not p.batch]
    if not (batches := [p for p in processes if p.batch]):
        return job_lines(jobs, width)
    above = [*job_lines(jobs, width), ""] if jobs else []
    return [*above, *batch_lines(batches, width)]


def exit_status_text(process: Process) -> str:
    """Formats the state of a job or batch, and the reason unless it finished normally."""
    return batch_summary(process) if process.batch else job_status_text(process)


def outcome_lines(process: Process) -> list[str]:
    """Returns the exit status, and for a batch why any of its tasks are not solved."""
    if not process.batch:
        return [exit_status_text(process)]
    return [exit_status_text(process), *failure_lines(process), *version_lines(process.batch.code)]


def explain_batch(batch: Process, *, has_warnings: bool = True) -> str:
    """Describes a batch's progress, its bill, its failures and the waits of its model calls.

    `has_warnings` includes a failing judge and cut replies, unless the caller warns of them.
    """
    has_total = batch.batch and batch.batch.total_spend_max_microusd is not None
    bill = "; ".join([bill_text(batch, has_cost=not has_total), *delay_parts(total(batch.models))])
    savings = _savings_lines(batch)
    lines = [*outcome_lines(batch), bill, *_preload_lines(batch), *savings]
    lines += wait_lines(batch.call_wait)
    if batch.batch:  # A node also keeps the adopted results of single jobs among its batches.
        advice = soft_limit_advice(batch, batch.batch.total_spend_max_microusd, is_batch=True)
        lines += [judge_error_text(batch.batch)] if has_warnings else []
        lines += [*detail_lines(batch), *advice, estimate_text(batch), ending_hint(batch)]
        lines += [cut_warning(batch)] if has_warnings else []
    return "".join(f"{line}\n" for line in lines if line)


def short_bill(process: Process) -> list[str]:
    """Returns the outcome, dollars and energy of a batch or job, from its status alone."""
    estimate = filter(None, [estimate_text(process)])
    outcome = outcome_lines(process)
    if not (models := process.models):
        return [*outcome, bill_text(process), *_preload_lines(process), *estimate]
    limit_microusd = process.spend_max_microusd
    if process.batch:
        limit_microusd = process.batch.total_spend_max_microusd
    overruns = excess_lines(process) or overrun_lines(models, is_soft=process.has_soft_limit)
    return [
        *outcome,
        spending_line(models, limit_microusd, is_soft=process.has_soft_limit),
        _energy_text(process),
        *_preload_lines(process),
        *_savings_lines(process),
        *soft_limit_advice(process, limit_microusd, is_batch=bool(process.batch)),
        *(f"warning: {text}" for text in overruns),
        *estimate,
    ]


def _savings_lines(process: Process) -> list[str]:
    source = process.batch.replay if process.batch else None
    return discount_lines(total(process.models), process.discounts, source)


def _preload_lines(process: Process) -> list[str]:
    """Names the part of a batch's bill that belongs to no task."""
    if not process.batch or (bill := process.preload_bill) is None:
        return []
    used, paid = joules(bill.energy_uj), joules(bill.paid_credits)
    return [f"of that, shared imports used {used} and paid {paid}"]


def _energy_text(process: Process) -> str:
    """States the energy of a batch or job, including that of its model calls."""
    if not process.models:
        return f"used {joules(process.energy_uj)}"
    total_uj = process.used_uj or process.energy_uj + total(process.models).energy_uj
    limit_uj = None if process.batch else process.energy_max_uj
    return total_energy_line(process.models, total_uj, limit_uj, "local work")


def bill_text(process: Process, *, has_cost: bool = True) -> str:
    earned = f"; earned {joules(process.earned_credits)}" if process.earned_credits else ""
    text = f"{_energy_text(process)}; paid {joules(process.paid_credits)}{earned}"
    bill = total(process.models)
    cost = format_cost(bill.cost_microusd) + confirmed_split(bill)
    if uncounted := uncounted_text(process.models):
        cost = f"at least {cost}; not counted: {uncounted}"
    return f"{text}; model calls cost {cost}" if process.models and has_cost else text


def batch_lines(batches: Sequence[Process], width: int | None) -> list[str]:
    """Returns a header and one line per batch, and then what qualifies their scores."""
    counts = [run_counts(b.batch) for b in batches if b.batch]
    columns = [
        Column(title="batch", cells=[short_name(b.name) for b in batches], rank=0, justify="left"),
        *(
            Column(title=key, cells=[f"{row[key]:,}" for row in counts], rank=rank)
            for key, rank in _COUNTERS.items()
            if key != "skipped" or any(row[key] for row in counts)
        ),
        Column(title="age", cells=[seconds(b.age_ms / 1_000) for b in batches], rank=3),
        Column(title="energy", cells=[joules(b.energy_uj) for b in batches], rank=1),
        *cost_columns(batches),
        *wait_columns(batches),
    ]
    lines = plain_lines(columns, width)
    for batch in batches:
        progress = progress_of(batch)
        if notes := [*score_notes(progress), *filter(None, [loss_text(progress)])]:
            line = f"{short_name(batch.name)}: {'; '.join(notes)}"
            lines += wrap(line, width, subsequent_indent="  ") if width else [line]
    return lines


def batch_summary(status: Process) -> str:
    """Describes a batch's progress or result in one line."""
    progress = progress_of(status)
    is_paused = status.paused_by_user and status.outcome == "finished"
    state = "paused" if is_paused else status.outcome or status.state
    text = f"{status.name} {state} after {seconds(status.age_ms / 1_000)}"
    if status.reason and not is_paused:  # After a count, it would seem to explain those tasks.
        text += f" ({status.reason})"
    parts = [score_text(progress), loss_text(progress), pick_clause(progress)]
    return f"{text}: {'; '.join(filter(None, parts))}{model_error_suffix(status)}"


def estimate_text(batch: Process) -> str:
    """Estimates the cost of the whole list from a finished pilot; otherwise empty."""
    progress = batch.batch
    if not progress or progress.tasks_max is None or batch.outcome is None:
        return ""
    if progress.pick is not None:  # Its runs are no sample of the whole table.
        return ""
    if not (cost := _projected_cost(batch, progress.count)):
        return ""
    size = format_count(original_task(progress.vary, progress.count), "task")
    if progress.vary:
        size += f" ({format_count(progress.count, 'run')})"
    text = f"the whole list of {size} would cost {cost}"
    sample = format_count(original_task(progress.vary, _paid_rows(progress)), "task")
    if progress.shuffle is None:
        caveat = "if they are typical (--shuffle SEED takes a random sample)"
    else:
        caveat = f"chosen at random (--shuffle {progress.shuffle.seed})"
    return f"{text}; a rough estimate from {sample}, {caveat}"


def _paid_rows(progress: BatchProgress) -> int:
    scores = scores_of(progress)
    # A task whose judge gave no verdict has paid for its answer.
    unjudged = sum(scores.unscored.causes.get(cause, 0) for cause in _JUDGE_OBSTACLES)
    return progress.succeeded + scores.unsolved.count + unjudged


def _projected_cost(batch: Process, rows: int) -> str:
    """Scales the confirmed usage so far to a number of rows. Empty if no row has shown its cost."""
    progress, bill = progress_of(batch), total(batch.models)
    if not (paid := _paid_rows(progress)):
        return ""
    replaced = scores_of(progress).replaced_judge_cost
    left_out_uj = bill.unconfirmed_uj + replaced.energy_uj
    energy_uj = max(0, (batch.used_uj or batch.energy_uj) + bill.borrowed_uj - left_out_uj)
    text = joules(energy_uj * rows // paid)
    if cost_microusd := bill.counted_microusd - bill.unconfirmed_microusd - replaced.cost_microusd:
        text = f"{format_cost(cost_microusd * rows // paid)} and {text}"
    return f"at least {text}" if uncounted_text(batch.models) else f"about {text}"
