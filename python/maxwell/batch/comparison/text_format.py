"""Formats a comparison as text."""

from __future__ import annotations

import os.path
from typing import TYPE_CHECKING, Final

from maxwell.units import format_cost, format_count
from maxwell.util.printable_text import escaped
from maxwell.views.column_fitting import Column, plain_lines
from maxwell.views.number_format import joules

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

    from maxwell.records.comparison import ComparedGroup, Comparison, Estimate, PossibleRange

SUMMARY_GROUPS_MAX: Final = 20
_VALUE_CHARS_MAX: Final = 46
_TASKS_MAX: Final = 50
_NO_FIGURE: Final = "–"
_SHOWN_K: Final = (1, 2, 3, 5, 10, 100)


def group_labels(groups: Sequence[Sequence[str]]) -> list[str]:
    """Returns a label for each group, given its values."""
    columns = [_shortened(values) for values in zip(*groups, strict=True)]
    if not columns:
        return ["all tasks"] * len(groups)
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
    """Returns a heading, tables of the leading groups, the notes, and any pick."""
    groups = comparison.groups[:groups_max]
    tables = {
        "": _score_columns(comparison, groups) if comparison.compared_tasks else [],
        "over all attempted tasks, whatever the unscored runs get:": _possible_columns(groups),
        "with extra tries:": _extra_try_columns(groups),
        "over the repetitions of each task:": _repetition_columns(groups),
    }
    labels = group_labels([group.values for group in groups])
    names = escaped(", ".join(comparison.columns))
    label_columns = [Column(title=names, cells=labels, rank=0, justify="left")] if names else []
    lines: list[str] = []
    for title, columns in tables.items():
        if columns:
            table = plain_lines([*label_columns, *columns], None)
            lines += [title, *(f"  {line}" for line in table)] if title else table
    if lines and (more := len(comparison.groups) - len(groups)):
        lines.append(f"and {more:,} more, which the report lists with --by")
    lines += map(escaped, comparison.notes)
    statements = map(escaped, comparison.pick.statements) if comparison.pick else ()
    return [
        _heading(comparison),
        *(f"  {line}" for line in lines),
        *statements,
        *change_lines(groups),
    ]


def change_lines(groups: Sequence[ComparedGroup]) -> list[str]:
    """Says what each later run has fixed and broken, and how its cost has changed."""
    lines: list[str] = []
    for label, group in zip(group_labels([one.values for one in groups]), groups, strict=True):
        if (changes := group.changes) is None:
            continue
        parts = [f"{len(changes.fixed):,} fixed, {len(changes.broken):,} broken"]
        if group.cost_microusd or changes.cost_microusd:
            parts.append(f"cost {_change(group.cost_microusd, changes.cost_microusd, format_cost)}")
        if changes.energy_uj is not None:
            parts.append(f"energy {_change(group.energy_uj, changes.energy_uj, joules)}")
        lines.append(f"{label}: {'; '.join(parts)}")
        kinds = {"fixed": changes.fixed, "broken": changes.broken}
        lines += (f"  {kind}: {listed_tasks(names)}" for kind, names in kinds.items() if names)
    return lines


def listed_tasks(names: Sequence[str]) -> str:
    """Names the first tasks, and counts the rest."""
    more = len(names) - _TASKS_MAX
    return ", ".join(_shortened(names[:_TASKS_MAX])) + (f" and {more:,} more" if more > 0 else "")


def _change(after: int, change: int, amount: Callable[[int], str]) -> str:
    before = after - change
    share = f" ({100 * change / before:+.1f} %)" if before else ""
    return f"from {amount(before)} to {amount(after)}{share}"


def _heading(comparison: Comparison) -> str:
    names = escaped(", ".join(comparison.columns))
    if not comparison.compared_tasks:
        return f"nothing to compare by {names}:" if names else "no task is fully scored:"
    tasks = format_count(comparison.compared_tasks, "task")
    if comparison.is_partial:
        return f"partial table, on up to {tasks}, with 95 % intervals:"
    return f"{'compared' if names else 'scored'} on {tasks}, with 95 % intervals:"


def _columns(cells: Mapping[str, list[str]]) -> list[Column]:
    """Leaves out the columns that have no figure."""
    return [
        Column(title=title, cells=texts, rank=0)
        for title, texts in cells.items()
        if any(text != _NO_FIGURE for text in texts)
    ]


def _score_columns(comparison: Comparison, groups: Sequence[ComparedGroup]) -> list[Column]:
    if comparison.pick is not None:
        return _pick_columns(comparison, groups)
    columns = _columns(
        {
            "solved": [f"{group.solved:,}/{group.runs:,}" for group in groups],
            "share": [_share_text(group.share) for group in groups],
            "mean grade": [_grade_text(group.grade) for group in groups],
        }
    )
    if any(group.cost_microusd for group in groups):
        costs = [group.cost_per_solved_microusd for group in groups]
        cells = [_NO_FIGURE if cost is None else format_cost(cost) for cost in costs]
        columns.append(Column(title="cost/solved", cells=cells, rank=0))
    energies = [group.energy_per_solved_uj for group in groups]
    cells = [_NO_FIGURE if energy is None else joules(energy) for energy in energies]
    columns.append(Column(title="energy/solved", cells=cells, rank=0))
    return [*columns, *_difference_columns(comparison, groups)]


def _pick_columns(comparison: Comparison, groups: Sequence[ComparedGroup]) -> list[Column]:
    """Gives the cost of a run, which is what a pick compares, instead of that of a solution."""
    states = [group.pick_state or _NO_FIGURE for group in groups]
    cells = {
        "tasks": [f"{group.tasks:,}" for group in groups],
        "share": [_share_text(group.share) for group in groups],
        "mean grade": [_grade_text(group.grade) for group in groups],
    }
    if any(group.cost_microusd for group in groups):
        cells["cost/run"] = [
            format_cost(group.cost_microusd // group.runs) if group.runs else _NO_FIGURE
            for group in groups
        ]
    cells["energy/run"] = [
        joules(group.energy_uj // group.runs)
        if group.runs and not group.has_default_energy
        else _NO_FIGURE
        for group in groups
    ]
    return [
        Column(title="state", cells=states, rank=0, justify="left"),
        *_columns(cells),
        *_difference_columns(comparison, groups),
    ]


def _difference_columns(comparison: Comparison, groups: Sequence[ComparedGroup]) -> list[Column]:
    if not any(group.difference for group in groups):
        return []
    unit = "grade" if groups[0].grade else "points"
    leader = "first" if comparison.is_best_unknown else "best"
    if comparison.pick is not None and comparison.pick.values is not None:
        leader = "pick"
    title = f"{unit} from {leader}"
    cells = [_difference_text(comparison, group) for group in groups]
    return [Column(title=title, cells=cells, rank=0, justify="left")]


def _possible_columns(groups: Sequence[ComparedGroup]) -> list[Column]:
    shares = [group.possible_share for group in groups]
    grades = [group.possible_grade for group in groups]
    cells = {
        "share": [_range_text(share, _percentage, " %") for share in shares],
        "mean grade": [_range_text(grade, _grade_number) for grade in grades],
    }
    for k in _shown_k(group.possible_pass_at_k for group in groups)[1:]:  # pass@1 is the share.
        ranges = [group.possible_pass_at_k.get(k) for group in groups]
        cells[f"pass@{k}"] = [_range_text(one, _percentage, " %") for one in ranges]
    return _columns(cells)


def _shown_k(all_k: Iterable[Collection[int]]) -> list[int]:
    """Returns the usual k, and each group's number of repetitions."""
    return sorted({*_SHOWN_K, *(max(own, default=1) for own in all_k)})


def _extra_try_columns(groups: Sequence[ComparedGroup]) -> list[Column]:
    scores = [group.with_extra_tries for group in groups]
    return _columns(
        {
            "solved": [f"{one.solved:,}/{one.runs:,}" if one else _NO_FIGURE for one in scores],
            "share": [_share_text(one.share if one else None) for one in scores],
            "mean grade": [_grade_text(one.grade if one else None) for one in scores],
        }
    )


def _repetition_columns(groups: Sequence[ComparedGroup]) -> list[Column]:
    shares = {
        f"pass@{k}": [group.pass_at_k.get(k) for group in groups]
        for k in _shown_k(group.pass_at_k for group in groups)
    }
    shares["solved every time"] = [group.share_always_solved for group in groups]
    return _columns(
        {
            title: [_NO_FIGURE if one is None else f"{_percentage(one)} %" for one in column]
            for title, column in shares.items()
        }
    )


def _share_text(share: Estimate | None) -> str:
    if share is None:
        return _NO_FIGURE
    value, low, high = _percentages(share)
    return f"{value} % ({low} to {high})"


def _grade_text(grade: Estimate | None) -> str:
    if grade is None:
        return _NO_FIGURE
    value, low, high = _grade_numbers(grade)
    return f"{value} ({low} to {high})"


def _range_text(
    bounds: PossibleRange | None, number: Callable[[float], str], unit: str = ""
) -> str:
    if bounds is None:
        return _NO_FIGURE
    if bounds.low == bounds.high:
        return f"{number(bounds.low)}{unit}"
    return f"{number(bounds.low)} to {number(bounds.high)}{unit}"


def _difference_text(comparison: Comparison, group: ComparedGroup) -> str:
    if group.difference is None:
        is_best = (group.solved or group.grade) and not comparison.is_best_unknown
        return "best" if is_best else _NO_FIGURE
    if group.grade_difference is None:
        difference, (value, low, high) = group.difference, _percentages(group.difference)
    else:
        difference = group.grade_difference
        value, low, high = _grade_numbers(difference)
    text = f"{value if difference.value else 'tied'} ({low} to {high})"
    return f"{text}, within noise" if group.is_within_noise else text


def _grade_numbers(estimate: Estimate) -> list[str]:
    return [_grade_number(part) for part in (estimate.value, estimate.low, estimate.high)]


def _grade_number(grade: float) -> str:
    """Gives two decimals, or three significant digits for a very small or large grade."""
    return f"{grade:.2f}" if grade == 0 or 1 <= abs(grade) < 1e9 else f"{grade:#.3g}"


def _percentage(share: float) -> str:
    return f"{100 * share:.1f}"


def _percentages(estimate: Estimate) -> list[str]:
    """A narrow interval gets more digits, so that its bounds differ."""
    digits = 1 if estimate.high - estimate.low > 0.005 else 3
    return [f"{100 * part:.{digits}f}" for part in (estimate.value, estimate.low, estimate.high)]
