"""Explains a whole batch: its costs and its progress."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

from maxwell.batch.views.estimates import payable_tasks, seconds_per_task
from maxwell.batch.views.pick_text import pick_clause
from maxwell.batch.views.scores import is_unjudged, run_counts
from maxwell.batch.views.shares import confirmed_energy_uj, share_lines
from maxwell.config.batches import member_name
from maxwell.records.api.batch_progress import progress_of
from maxwell.records.energy_kind import is_local_server
from maxwell.records.model_bill import total
from maxwell.records.overruns import soft_overrun_text
from maxwell.units import NS_PER_S, format_cost, format_count
from maxwell.views.call_table import label
from maxwell.views.limit_advice import limit_suffix
from maxwell.views.model_call_format import confirmed_split, own_max_text, uncounted_text
from maxwell.views.number_format import bits, joules, seconds, significant
from maxwell.views.rate_limit_format import delay_cause
from maxwell.views.request_change_format import change_lines

if TYPE_CHECKING:
    from maxwell.records.api.models import BatchProgress, Process


def detail_lines(batch: Process) -> list[str]:
    """Describes spending, the cost of a success, and the time lost to limits."""
    progress = progress_of(batch)
    lines: list[str] = []
    if (bill := total(batch.models)).reached_own_max:
        lines.append(own_max_text(bill))
    lines += avoided_lines(progress)
    if progress.skipped:
        lines.append(f"skipped: {progress.skipped:,} × not needed for the pick, which can be wrong")
    if progress.total_spend_max_microusd is not None:
        lines.append(f"spent {_spending(batch)}")
        if uncounted := uncounted_text(batch.models):  # Without a total, `bill_text` has both.
            lines.append(f"not counted: {uncounted}")
    lines += excess_lines(batch)
    if progress.succeeded:
        lines.append(_cost_of_success(batch))
    lines += step_lines(progress)
    lines += share_lines(batch)
    if batch.bits_q32 and (energy_uj := confirmed_energy_uj(batch)):
        rate = significant(batch.bits_q32 / 2**32 / (energy_uj / 1e6))
        lines.append(f"verified {bits(batch.bits_q32)} bits, or {rate} bits per joule")
    for kind, delay_ns in sorted(progress.delays_ns.items(), key=lambda item: -item[1]):
        cause = delay_cause("" if kind == "funds" else kind)
        lines.append(f"time lost to {cause}: {seconds(delay_ns / NS_PER_S)}, summed over calls")
    lines += change_lines(total(batch.models))
    if (index := _first_failure(batch)) is not None:
        job = shlex.quote(member_name(batch.name, index))
        lines.append(f"for the first failure, see `maxwell why {job}` and `maxwell logs {job}`")
    return lines


def _first_failure(batch: Process) -> int | None:
    """Returns the index of a failed task. In a killed batch, an unsolved one comes first."""
    progress = progress_of(batch)
    if batch.cause == "kill_requested" and progress.scores and progress.scores.unsolved.names:
        return min(progress.scores.unsolved.names)
    return min(progress.failed_indexes, default=None)


def excess_lines(batch: Process) -> list[str]:
    """Returns a line about a batch's excess over its soft limits, if it has any."""
    if not (batch.batch and batch.has_soft_limit):
        return []
    bill = total(batch.models)
    excess = bill.overrun_microusd
    if (limit := batch.batch.total_spend_max_microusd) is not None:
        # A job on another node than its account may not know that it has exceeded the total.
        excess = max(excess, bill.cost_microusd - limit)
        if excess and bill.cost_microusd <= limit:
            which = "an earlier total or a limit within a task, not the current total"
            return [f"{soft_overrun_text(excess)} ({which})"]
    return [soft_overrun_text(excess)] if excess else []


def _cost_of_success(batch: Process) -> str:
    solved, bill = progress_of(batch).succeeded, total(batch.models)
    text = joules(confirmed_energy_uj(batch) // solved)
    if batch.models:
        cost = format_cost((bill.cost_microusd - bill.unconfirmed_microusd) // solved)
        is_modelled = all(is_local_server(model.energy_kind) for model in batch.models)
        basis = "modelled" if is_modelled else "estimated"
        text = f"{cost} and {text}, with the models' {basis} energy"
    if bill.unconfirmed_microusd or bill.unconfirmed_uj:
        text += " and without unconfirmed calls"
    if uncounted_text(batch.models):
        text = f"at least {text}"
    return f"per {'success' if is_unjudged(progress_of(batch)) else 'solved task'}: {text}"


def avoided_lines(progress: BatchProgress) -> list[str]:
    return [
        f"{count:,} in a row failed on node {node}, which the batch avoids if it can"
        for node, count in progress.avoided_nodes.items()
    ]


def step_label(progress: BatchProgress, step: int) -> str:
    return f"step {step + 1}, {progress.escalate}={label(progress.steps[step].value)}"


def step_lines(progress: BatchProgress) -> list[str]:
    """Says what each step of an escalation has bought."""
    lines: list[str] = []
    for number, step in enumerate(progress.steps):
        dollars = f"{format_cost(step.cost_microusd)} and " if step.cost_microusd else ""
        text = f"{format_count(step.attempts, 'attempt')} solved {step.solved:,}"
        text += f" for {dollars}{joules(step.energy_uj)}"
        lines.append(f"{step_label(progress, number)}: {text if step.attempts else 'no attempts'}")
    return lines


def progress_line(batch: Process) -> str:
    """Describes a running batch's progress, its spending and the time left."""
    progress = progress_of(batch)
    ended = progress.succeeded + progress.failed
    planned = progress.count - progress.omitted - progress.skipped
    may_end_early = progress.pick is not None and not progress.pick.has_ended
    parts = [f"{batch.name}: {ended:,} of {'at most ' if may_end_early else ''}{planned:,} done"]
    parts += filter(None, [pick_clause(progress)])
    counts = run_counts(progress)
    parts += [f"{counts[key]:,} {key}" for key in ("unsolved", "unscored") if counts[key]]
    judging = f" ({progress.judging:,} waiting for a judge)" if progress.judging else ""
    parts.append(f"{progress.active:,} active{judging}")
    if batch.models or progress.total_spend_max_microusd is not None:
        parts.append(_spending(batch))
    left = progress.queued + progress.active
    awaits_only_judges = 0 < left == progress.judging  # The pace says nothing about those.
    if not awaits_only_judges and (pace_s := seconds_per_task(batch)) is not None:
        payable = payable_tasks(batch)
        parts.append(f"{'at most' if may_end_early else 'about'} {seconds(pace_s * payable)} left")
        parts += [f"the total covers about {payable:,} more"] if payable < left else []
    return ", ".join(parts)


def _spending(batch: Process) -> str:
    spent = format_cost(total(batch.models).cost_microusd)
    if uncounted_text(batch.models):
        spent = f"at least {spent}"
    limit = progress_of(batch).total_spend_max_microusd
    text = spent + limit_suffix(limit, is_soft=batch.has_soft_limit)
    return text + confirmed_split(total(batch.models))
