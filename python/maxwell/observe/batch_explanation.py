"""Explains a whole batch: its failures, its costs, its time left, and how to continue it."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Final

from maxwell.config.batches import member_name
from maxwell.file_trees.write_back.report import RENAMED
from maxwell.observe.batch_format import task_counts
from maxwell.observe.call_table import label
from maxwell.observe.limit_advice import cost_argument, cut_notice, cut_text, higher_limit
from maxwell.observe.model_call_format import confirmed_split
from maxwell.observe.number_format import bits, joules, seconds, significant
from maxwell.observe.rate_limit_format import delay_cause
from maxwell.records.model_bill import total
from maxwell.units import NS_PER_S, format_cost, format_count

if TYPE_CHECKING:
    from maxwell.api.models import BatchProgress, Process

CAUSE_WORDS: Final = {
    "signal": "ended by a signal",
    "trap": "trapped",
    "start_failed": "could not be started",
    "budget_exhausted": "ran out of credits",
    "energy_max": "reached --energy-max",
    "spend_max": "reached --spend-max",
    "loop": "stopped in a loop",
    "memory_max": "reached the memory limit",
    "processes_max": "reached the limit on processes",
    "timeout": "timed out",
    "kill_requested": "killed on request",
    "grant_ended": "the grant ended",
    "node_shutdown": "the node shut down",
    "node_lost": "the node was lost",
    "supervisor_lost": "the supervisor was lost",
    "vm_failed": "the VM failed",
    "restore_failed": "could not be restored",
    "judge_failed": "the judge gave no verdict; `maxwell logs JOB` has its output",
    "results_missing": "the results are missing",
}
"""The keys of `BatchProgress.failures` that are not already in words."""
_TOTAL_OPTION: Final = "--total-spend-max"
_DAILY_LIMIT: Final = "the account's daily limit is spent"


def detail_lines(batch: Process) -> list[str]:
    """Describes failures by cause, spending, the cost of a success, and the time lost to limits."""
    progress = _progress(batch)
    lines = [
        f"{count:,} {words}" if words == CAUSE_WORDS["loop"] else f"{count:,} failed: {words}"
        for words, count in _failures(progress)
    ]
    lines += _avoided_lines(progress)
    if progress.cancelled:
        lines.append(f"{progress.cancelled:,} cancelled: {batch.reason or 'the batch is ending'}")
    if progress.total_spend_max_microusd is not None:
        lines.append(f"spent {_spending(batch)}")
    if progress.succeeded:
        parts = [format_cost(_spent_microusd(batch) // progress.succeeded)] if batch.models else []
        parts.append(joules(_energy_uj(batch) // progress.succeeded))
        suffix = ", with the models' estimated energy" if batch.models else ""
        lines.append(f"per successful task: {' and '.join(parts)}{suffix}")
    lines += step_lines(progress)
    if batch.results and (energy_uj := _energy_uj(batch)):
        lines.append(f"results per joule: {significant(batch.results / (energy_uj / 1e6))}")
    if batch.bits_q32 and (energy_uj := _energy_uj(batch)):
        rate = significant(batch.bits_q32 / 2**32 / (energy_uj / 1e6))
        lines.append(f"verified {bits(batch.bits_q32)} bits, or {rate} bits per joule")
    for kind, delay_ns in sorted(progress.delays_ns.items(), key=lambda item: -item[1]):
        cause = delay_cause("" if kind == "funds" else kind)
        lines.append(f"time lost to {cause}: {seconds(delay_ns / NS_PER_S)}, summed over calls")
    if progress.failed_indexes:
        job = shlex.quote(member_name(batch.name, progress.failed_indexes[0]))
        lines.append(f"for the first failure, see `maxwell why {job}` and `maxwell logs {job}`")
    return lines


def _avoided_lines(progress: BatchProgress) -> list[str]:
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


def retry_hint(batch: Process) -> str:
    """Says why a finished batch has tasks left; otherwise empty.

    Adds the command that runs them, unless `cut_warning` has it.
    """
    progress = _progress(batch)
    if batch.outcome is None or not (left := progress.failed + progress.cancelled):
        return ""
    failures = [words for words, _ in _failures(progress)]
    text = f"{format_count(left, 'task')} did not succeed"
    if failures and not batch.reason:  # The outcome line has the reason.
        text += f" ({'; '.join(failures[:3])}{'; …' if failures[3:] else ''})"
    if not progress.retryable:
        return f"{text} on any step"
    text = "; ".join((text, *_avoided_lines(progress)))
    return text if cut_warning(batch) else f"{text}; {_retry_advice(batch, 'to continue, ')}"


def _retry_advice(batch: Process, first: str) -> str:
    """Returns the steps that continue a batch, with `first` before the retry command."""
    progress = _progress(batch)
    failures = [words for words, _ in _failures(progress)]
    command = f"maxwell retry {shlex.quote(batch.name)}"
    if batch.cause == "node_lost":
        return f"start node {batch.node}; if it is gone, submit the batch again, with --carry"
    if failures == [RENAMED]:
        return "next time, give each task a directory, such as --workdir 'runs/{id}'"
    for node in progress.silent_nodes:
        first += f"start node {node} or remove it with `maxwell node rm {node}`, and then "
    if "loop" in progress.failures:
        indexes = progress.failed_indexes if len(failures) == 1 else ()
        job = shlex.quote(member_name(batch.name, indexes[0])) if indexes else "JOB"
        first = f"a loop may recur, so see `maxwell why {job}` first; {first}"
    if _DAILY_LIMIT in (batch.reason, *failures):
        account = shlex.quote(batch.account)
        first += (
            f"wait until 00:00 UTC or run `maxwell account limit {account} COST/day`, and then "
        )
    elif "results_missing" in progress.failures and not progress.silent_nodes:
        first = (
            "start any node that is down to receive the results, or see `maxwell why JOB` for "
            "where they are kept; to repeat the tasks instead, remove such nodes and "
        )
    else:
        command = retry_command(batch)
    return f"{first}run `{command}`"


def retry_command(batch: Process, *, raises_total: bool = False) -> str:
    """Returns the command that retries a batch, with more for each dollar limit that stopped it."""
    progress, bill = _progress(batch), total(batch.models)
    causes = " ".join([batch.reason or "", *(words for words, _ in _failures(progress))])
    command = f"maxwell retry {shlex.quote(batch.name)}"
    if (own := batch.spend_max_microusd) is not None and "--spend-max" in causes:
        command += f" --spend-max {higher_limit(own, bill)}"
    if (limit := progress.total_spend_max_microusd) is not None:
        needed = _rest_microusd(batch)
        if 2 * bill.cost_microusd < limit:  # It was the other limit, such as the account's energy.
            causes = causes.replace(f"{_TOTAL_OPTION} or another limit", "")
        if raises_total or _TOTAL_OPTION in causes or bill.cost_microusd + needed > limit:
            command += f" {_TOTAL_OPTION} {cost_argument(max(limit, bill.cost_microusd) + needed)}"
    return command


def cut_warning(process: Process) -> str:
    """Reports the cut replies of a job, or of a batch since its latest retry; otherwise empty."""
    if not process.batch:
        return cut_notice([process])
    replies = total(process.models).truncated - process.batch.earlier_truncated
    if replies <= 0 or not (process.batch.failed and process.batch.retryable):
        return ""
    is_known = " --" in retry_command(process) or _DAILY_LIMIT in (
        process.reason,
        *process.batch.failures,
    )
    unknown = "raise the limit on its energy, grant or account, and "
    if any("--conversation-spend-max" in cause for cause in process.batch.failures):
        unknown = "raise the limit, and "
    advice = _retry_advice(process, "to repeat them with a higher limit, " if is_known else unknown)
    when = "" if process.outcome else " once the batch has ended"
    return f"{cut_text(replies)}, and such tasks count as failed; {advice}{when}"


def progress_line(batch: Process) -> str:
    """Describes a running batch's progress, its spending and the time left."""
    progress = _progress(batch)
    ended = progress.succeeded + progress.failed
    parts = [f"{batch.name}: {ended:,} of {progress.count:,} done"]
    tasks = task_counts(progress)
    parts += [f"{tasks[key]:,} {key}" for key in ("failed", "stopped") if tasks[key]]
    parts.append(f"{progress.active:,} active")
    if batch.models or progress.total_spend_max_microusd is not None:
        parts.append(_spending(batch))
    if (ended_now := ended - progress.earlier_successes) > 0:
        left = progress.queued + progress.active
        payable = min(left, _payable_tasks(batch, ended))
        parts.append(f"about {seconds(batch.age_ms / 1_000 * payable / ended_now)} left")
        parts += [f"the total covers about {payable:,} more"] if payable < left else []
    return ", ".join(parts)


def _payable_tasks(batch: Process, ended: int) -> int:
    """Estimates how many more tasks, including the active ones, can end within the total."""
    progress, spent = _progress(batch), _spent_microusd(batch)
    if progress.total_spend_max_microusd is None or not spent:
        return progress.count
    return max(progress.active, (progress.total_spend_max_microusd - spent) * ended // spent)


def _rest_microusd(batch: Process) -> int:
    """Estimates the cost of the other tasks with a quarter to spare, plus one worst-case call."""
    progress, bill = _progress(batch), total(batch.models)
    confirmed = bill.cost_microusd - bill.unconfirmed_microusd
    left = progress.retryable
    if progress.steps:  # The tasks that are left are those for the expensive steps.
        cost = max(
            step.cost_microusd // max(1, step.solved + step.unsolved) for step in progress.steps
        )
        return 2 * cost * left + bill.wanted_microusd
    if progress.succeeded:
        return confirmed * left * 5 // (4 * progress.succeeded) + bill.wanted_microusd
    # No task has shown its whole cost.
    return left * (2 * confirmed // max(1, progress.failed) + bill.wanted_microusd)


def _failures(progress: BatchProgress) -> list[tuple[str, int]]:
    groups = sorted(progress.failures.items(), key=lambda item: -item[1])
    return [(CAUSE_WORDS.get(cause, cause), count) for cause, count in groups]


def _spending(batch: Process) -> str:
    spent, limit = format_cost(_spent_microusd(batch)), _progress(batch).total_spend_max_microusd
    text = spent if limit is None else f"{spent} of {format_cost(limit)}"
    return text + confirmed_split(total(batch.models))


def _spent_microusd(batch: Process) -> int:
    return total(batch.models).cost_microusd


def _energy_uj(batch: Process) -> int:
    """Includes the estimate for model calls, as the energy of a task does."""
    return batch.used_uj or batch.energy_uj


def _progress(batch: Process) -> BatchProgress:
    assert batch.batch, "BUG: not a batch"
    return batch.batch
