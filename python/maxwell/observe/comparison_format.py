"""Formats a comparison as text or CSV."""

from __future__ import annotations

import os.path
from typing import TYPE_CHECKING, Final

from maxwell.observe.call_table import escaped
from maxwell.observe.column_fitting import Column, plain_lines
from maxwell.observe.number_format import joules
from maxwell.observe.process_csv import csv_lines
from maxwell.observe.task_table import input_titles
from maxwell.units import format_cost, format_count

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.records.comparison import ComparedGroup, Comparison, Estimate

SUMMARY_GROUPS_MAX: Final = 20
_VALUE_CHARS_MAX: Final = 46
_CSV_COLUMNS: Final = (
    "tasks", "runs", "solved", "share", "share_low", "share_high", "difference", "difference_low",
    "difference_high", "is_within_noise", "cost_microusd", "energy_uj", "cost_per_solved_microusd",
    "energy_per_solved_uj", "is_paired", "excluded_tasks", "is_energy_estimated",
    "has_uncounted_calls",
)  # fmt: skip


def group_labels(groups: Sequence[Sequence[str]]) -> list[str]:
    """Returns a label for each group, given its values."""
    columns = [_shortened(values) for values in zip(*groups, strict=True)]
    return [", ".join(values) for values in zip(*columns, strict=True)]


def _shortened(values: Sequence[str]) -> list[str]:
    """Escapes values, and shortens the long ones to the part where they begin to differ."""
    texts = [escaped(value) or '""' for value in values]
    long_texts = list({text for text in texts if len(text) > _VALUE_CHARS_MAX})
    shared = len(os.path.commonprefix(long_texts)) if len(long_texts) > 1 else 0  # noqa: RUF071
    start = max(0, shared - _VALUE_CHARS_MAX // 4)
    return [_excerpt(text, start) if len(text) > _VALUE_CHARS_MAX else text for text in texts]


def _excerpt(text: str, start: int) -> str:
    if start:
        text = f"…{text[start:]}"
    half = _VALUE_CHARS_MAX // 2
    return text if len(text) <= _VALUE_CHARS_MAX else f"{text[:half]}…{text[1 - half :]}"


def comparison_lines(comparison: Comparison, groups_max: int | None = None) -> list[str]:
    """Returns a heading, a table of the best groups, and the notes."""
    names = escaped(", ".join(comparison.columns))
    if not comparison.compared_tasks:
        notes = (f"  {escaped(note)}" for note in comparison.notes)
        return [f"nothing to compare by {names}:", *notes]
    groups = comparison.groups[:groups_max]
    cells = {
        "solved": [f"{group.solved:,}/{group.runs:,}" for group in groups],
        "share": [_share_text(group.share) for group in groups],
    }
    if any(group.cost_microusd for group in groups):
        costs = [group.cost_per_solved_microusd for group in groups]
        cells["cost/solved"] = ["–" if cost is None else format_cost(cost) for cost in costs]
    energies = [group.energy_per_solved_uj for group in groups]
    cells["energy/solved"] = ["–" if energy is None else joules(energy) for energy in energies]
    labels = group_labels([group.values for group in groups])
    columns = [Column(title=names, cells=labels, rank=0, justify="left")]
    columns += [Column(title=title, cells=texts, rank=0) for title, texts in cells.items()]
    if any(group.difference for group in groups):
        differences = list(map(_difference_text, groups))
        columns.append(Column(title="points from best", cells=differences, rank=0, justify="left"))
    lines = plain_lines(columns, None)
    if more := len(comparison.groups) - len(groups):
        lines.append(f"and {more:,} more, which the report lists with --by")
    lines += map(escaped, comparison.notes)
    tasks = format_count(comparison.compared_tasks, "task")
    return [f"compared on {tasks}, with 95 % intervals:", *(f"  {line}" for line in lines)]


def _share_text(share: Estimate | None) -> str:
    if share is None:
        return "–"
    value, low, high = _percentages(share)
    return f"{value} % ({low} to {high})"


def _difference_text(group: ComparedGroup) -> str:
    if group.difference is None:
        return "best" if group.solved else "–"
    value, low, high = _percentages(group.difference)
    text = f"{value if group.difference.value else 'tied'} ({low} to {high})"
    return f"{text}, within noise" if group.is_within_noise else text


def _percentages(estimate: Estimate) -> list[str]:
    """A narrow interval gets more digits, so that its bounds differ."""
    digits = 1 if estimate.high - estimate.low > 0.005 else 3
    return [f"{100 * part:.{digits}f}" for part in (estimate.value, estimate.low, estimate.high)]


def comparison_csv(comparison: Comparison) -> bytes:
    """Returns one row per group, after a byte order mark. An undefined figure is empty."""
    header = (*input_titles(comparison.columns, _CSV_COLUMNS), *_CSV_COLUMNS)
    rows = [
        (
            *group.values,
            group.tasks,
            group.runs,
            group.solved,
            *_estimate_cells(group.share),
            *_estimate_cells(group.difference),
            None if group.is_within_noise is None else int(group.is_within_noise),
            group.cost_microusd,
            group.energy_uj,
            group.cost_per_solved_microusd,
            group.energy_per_solved_uj,
            int(comparison.is_paired),
            comparison.excluded_tasks,
            int(comparison.is_energy_estimated),
            int(comparison.has_uncounted_calls),
        )
        for group in comparison.groups
    ]
    return csv_lines([header, *rows]).encode("utf-8-sig")


def _estimate_cells(estimate: Estimate | None) -> tuple[float | None, ...]:
    return (None, None, None) if estimate is None else (estimate.value, estimate.low, estimate.high)
