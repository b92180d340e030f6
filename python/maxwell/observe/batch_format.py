"""Formats the progress and results of batches as plain text."""

from __future__ import annotations

from itertools import groupby
from textwrap import wrap
from typing import TYPE_CHECKING

from maxwell.observe.batch_scores import loss_text, progress_of, score_text, shown_scores
from maxwell.observe.column_fitting import Column, plain_lines, short_name
from maxwell.observe.number_format import joules, seconds
from maxwell.observe.pick_text import pick_clause
from maxwell.observe.status_text import model_error_suffix
from maxwell.units import format_cost

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.api.models import BatchProgress, Process
    from maxwell.records.run_metrics import ProcessRecord

_COUNTERS = {
    "queued": 0, "active": 0, "succeeded": 0, "failed": 0, "stopped": 0, "cancelled": 2,
    "omitted": 2, "skipped": 2,
}  # fmt: skip
"""The task states to show, with their column ranks."""
_RARE_STATES = ("stopped", "omitted", "skipped")


def task_counts(progress: BatchProgress) -> dict[str, int]:
    """Counts tasks by the state that text shows, in which a looping task is not `failed`."""
    stopped = progress.failures.get("loop", 0)
    split = {
        "failed": progress.failed - stopped,
        "stopped": stopped,
        "cancelled": progress.cancelled - progress.omitted,
    }
    return {key: split[key] if key in split else getattr(progress, key) for key in _COUNTERS}


def batch_lines(batches: Sequence[Process], width: int | None) -> list[str]:
    """Returns a header and one line per batch, and then the scores that say more."""
    counts = [task_counts(b.batch) for b in batches if b.batch]
    columns = [
        Column(title="batch", cells=[short_name(b.name) for b in batches], rank=0, justify="left"),
        *(
            Column(title=key, cells=[f"{row[key]:,}" for row in counts], rank=rank)
            for key, rank in _COUNTERS.items()
            if key not in _RARE_STATES or any(row[key] for row in counts)
        ),
        Column(title="age", cells=[seconds(b.age_ms / 1_000) for b in batches], rank=3),
        Column(title="energy", cells=[joules(b.energy_uj) for b in batches], rank=1),
        *cost_columns(batches),
        *wait_columns(batches),
    ]
    lines = plain_lines(columns, width)
    for batch in batches:
        if score := _score(progress_of(batch)):
            line = f"{short_name(batch.name)}: {score}"
            lines += wrap(line, width, subsequent_indent="  ") if width else [line]
    return lines


def _score(progress: BatchProgress) -> str:
    """Returns the score, unless the number of successes says it all."""
    if (scores := shown_scores(progress)) is None:
        return ""
    loss = loss_text(progress)
    if loss:
        return f"{score_text(progress)}; {loss}"
    is_mixed = progress.failed or progress.cancelled or scores.extra_tries
    return score_text(progress) if is_mixed else ""


def cost_columns(processes: Sequence[Process | ProcessRecord]) -> list[Column]:
    """Returns columns with the cost of model calls and its unconfirmed part, unless they are 0."""
    parts = {
        "cost": [sum(model.cost_microusd for model in p.models) for p in processes],
        "unconfirmed": [sum(model.unconfirmed_microusd for model in p.models) for p in processes],
    }
    return [
        Column(title=title, cells=[format_cost(cost) if cost else "–" for cost in costs], rank=rank)
        for rank, (title, costs) in enumerate(parts.items())
        if any(costs)
    ]


def wait_columns(processes: Sequence[Process]) -> list[Column]:
    """Returns a column with the age of the oldest held model call, or none if no call is held."""
    waits = [process.call_wait for process in processes]
    cells = ["–" if wait is None else seconds(wait.waited_ms / 1_000) for wait in waits]
    return [Column(title="call wait", cells=cells, rank=1)] if any(waits) else []


def batch_summary(status: Process) -> str:
    """Describes a batch's progress or result in one line."""
    progress = progress_of(status)
    tasks = task_counts(progress)
    counts = ", ".join(f"{n:,} {key}" for key, n in tasks.items() if n)
    is_paused = status.paused_by_user and status.outcome == "finished"
    state = "paused" if is_paused else status.outcome or status.state
    text = f"{status.name} {state} after {seconds(status.age_ms / 1_000)}"
    if status.reason and not is_paused:  # After a count, it would seem to explain those tasks.
        text += f" ({status.reason})"
    text += f": {counts}"
    if progress.failed and not (progress.columns and progress.scores):
        more = ",…" if progress.failed > len(progress.failed_indexes) else ""
        states = " or ".join(key for key in ("failed", "stopped") if tasks[key])
        text += f"; {states} indexes: {_ranges(progress.failed_indexes)}{more}"
    if score := _score(progress):
        text += f"; score: {score}"
    if pick := pick_clause(progress):
        text += f"; {pick}"
    return text + model_error_suffix(status)


def _ranges(numbers: Sequence[int]) -> str:
    """Abbreviates ascending numbers.

    >>> _ranges([1, 2, 3, 7])
    '1-3,7'
    """
    runs = ([n for _, n in run] for _, run in groupby(enumerate(numbers), lambda p: p[1] - p[0]))
    return ",".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)
