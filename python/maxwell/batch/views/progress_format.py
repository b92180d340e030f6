"""Formats the progress and results of batches as plain text."""

from __future__ import annotations

from textwrap import wrap
from typing import TYPE_CHECKING

from maxwell.batch.views.pick_text import pick_clause
from maxwell.batch.views.scores import loss_text, run_counts, score_notes, score_text
from maxwell.records.api.batch_progress import progress_of
from maxwell.views.column_fitting import Column, plain_lines, short_name
from maxwell.views.number_format import joules, seconds
from maxwell.views.process_list_format import cost_columns, wait_columns
from maxwell.views.status_text import model_error_suffix

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.records.api.models import Process

_COUNTERS = {"queued": 0, "active": 0, "solved": 0, "unsolved": 0, "unscored": 0, "skipped": 2}
"""The counts to show, with their column ranks."""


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
