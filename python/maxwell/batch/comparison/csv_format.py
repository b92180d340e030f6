"""Formats a comparison as CSV."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.batch.views.task_table import input_titles, unused_title
from maxwell.views.output_text import spreadsheet_text
from maxwell.views.process_csv import csv_lines

if TYPE_CHECKING:
    from maxwell.records.comparison import (
        Changes,
        ComparedGroup,
        Comparison,
        Estimate,
        PossibleRange,
    )

_COLUMNS: Final = (
    "tasks", "runs", "solved", "share", "share_low", "share_high", "difference", "difference_low",
    "difference_high", "is_within_noise", "cost_microusd", "energy_uj", "cost_per_solved_microusd",
    "energy_per_solved_uj", "is_paired", "excluded_tasks", "is_energy_estimated",
    "has_uncounted_calls",
)  # fmt: skip
_LATER_COLUMNS: Final = (
    "is_best_unknown", "possible_share_low", "possible_share_high", "runs_with_extra_tries",
    "solved_with_extra_tries", "grade", "grade_low", "grade_high", "grade_difference",
    "grade_difference_low", "grade_difference_high", "possible_grade_low", "possible_grade_high",
    "grade_with_extra_tries", "share_always_solved",
)  # fmt: skip
"""These give way to a compared column of the same title."""
_PICK_COLUMNS: Final = ("pick_state", "is_partial", "saved_microusd", "saved_uj")
"""Only a batch with a pick has these. The last three are the same in every row."""
_CHANGE_COLUMNS: Final = (
    "fixed", "broken", "cost_change_microusd", "energy_change_uj", "fixed_tasks", "broken_tasks",
)  # fmt: skip
"""Only a comparison of runs has these."""


def comparison_csv(comparison: Comparison) -> bytes:
    """Returns one row per group, after a byte order mark. An undefined figure is empty."""
    all_k = sorted({k for group in comparison.groups for k in group.pass_at_k})
    header = [*input_titles(comparison.columns, _COLUMNS), *_COLUMNS]
    pick_columns = _PICK_COLUMNS if comparison.pick else ()
    has_changes = any(group.changes for group in comparison.groups)
    last_columns = _CHANGE_COLUMNS if has_changes else pick_columns
    for column in (*_LATER_COLUMNS, *(f"pass_at_{k}" for k in all_k), *last_columns):
        header.append(unused_title(column, header))
    rows = [
        (
            *group.values,
            *_cells(comparison, group),
            *_later_cells(comparison, group),
            *map(group.pass_at_k.get, all_k),
            *(_change_cells(group.changes) if has_changes else _pick_cells(comparison, group)),
        )
        for group in comparison.groups
    ]
    return csv_lines([header, *rows]).encode("utf-8-sig")


def _cells(comparison: Comparison, group: ComparedGroup) -> tuple[float | None, ...]:
    return (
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


def _later_cells(comparison: Comparison, group: ComparedGroup) -> tuple[float | None, ...]:
    extra = group.with_extra_tries
    return (
        int(comparison.is_best_unknown),
        *_range_cells(group.possible_share),
        extra.runs if extra else None,
        extra.solved if extra else None,
        *_estimate_cells(group.grade),
        *_estimate_cells(group.grade_difference),
        *_range_cells(group.possible_grade),
        extra.grade.value if extra and extra.grade else None,
        group.share_always_solved,
    )


def _pick_cells(comparison: Comparison, group: ComparedGroup) -> tuple[object, ...]:
    if (pick := comparison.pick) is None:
        return ()
    return group.pick_state, int(comparison.is_partial), pick.saved_microusd, pick.saved_uj


def _change_cells(changes: Changes | None) -> tuple[object, ...]:
    if changes is None:
        return (None,) * len(_CHANGE_COLUMNS)
    lists = changes.fixed, changes.broken
    names = (spreadsheet_text("\n".join(tasks)) for tasks in lists)
    return *map(len, lists), changes.cost_microusd, changes.energy_uj, *names


def _estimate_cells(estimate: Estimate | None) -> tuple[float | None, ...]:
    return (None, None, None) if estimate is None else (estimate.value, estimate.low, estimate.high)


def _range_cells(bounds: PossibleRange | None) -> tuple[float | None, ...]:
    return (None, None) if bounds is None else (bounds.low, bounds.high)
