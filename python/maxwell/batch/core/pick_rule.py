"""The rule of `--pick`: which variant the results favour, and which attempts could change that.

1. Each variant's mean is corrected by how easy its tasks were for the variants that have run more.
2. The choice is the variant with the best mean, or the cheapest one within the margin of that.
   A variant whose cost is unknown counts as dearer than all others.
3. Each other variant is ruled out by one comparison. A cheaper one must be more than the margin
   behind the best, and any other less than the margin ahead of the choice.
4. A variant is an open rival while its comparison is within 1.5 standard errors of failing.
5. Both sides of an open comparison deserve attempts: more if it is close, if their results vary,
   and if they are cheap. That buys the greatest fall in its variance for the cost.

`assess` is a pure function of the rows, so that a report reaches the batch's own conclusion.
"""

from __future__ import annotations

from itertools import groupby
from math import exp, sqrt
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from maxwell.records.pick import FAILURES_MAX, MARGIN_POINTS, WARM_UP_TASKS, VariantFailure

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.batch.core.pick_table import Column, PickTable, Totals
    from maxwell.records.pick import Pick
    from maxwell.records.task_results import Scores

PRIOR_TASKS: Final = 4
"""Imaginary tasks that draw a variant's mean towards that of all."""
_OPEN_ERRORS: Final = 1.5
_DOUBT_DECAY: Final = 0.4
"""The information in a comparison falls like exp(-0.4 z²) with its distance z from a tie."""
_TASKS_PER_SCORE_MAX: Final = 4
"""A variant is left out if it needs more tasks than this for each that is scored."""
_CORRELATED_TASKS_MAX: Final = 50
"""Bounds the work of estimating the correlation."""
_CORRELATION_MIN: Final = 0.05
_CORRELATION_MAX: Final = 0.9
_PRIOR_CORRELATION: Final = 0.3
_PRIOR_SQUARES: Final = 2.0
"""The weight of that guess: eight squared deviations of a score that is 0 or 1 with equal odds."""
_SPAN_MIN: Final = 1e-100
"""Its square is not 0."""


class Assessment(NamedTuple):
    """The rule's conclusion. Variants are given by their numbers.

    Attributes:
        pick: the choice and its rivals.
        estimates: the corrected mean of each variant that is compared.
        weights: the variants that deserve further tasks, whose numbers of tasks should be in
            this proportion.
    """

    pick: Pick
    estimates: dict[int, float]
    weights: dict[int, float]


class _Belief(NamedTuple):
    """The knowledge about one variant."""

    mean: float
    variance: float
    """That of `mean`."""
    noise: float
    """The variance of one task's score, without the part that all variants share."""
    cost: float


def compared_grade_floor(pick: Pick, scores: Scores | None) -> float | None:
    """Returns the argument of `PickTable.use_grades`."""
    return scores.grade_floor if scores and scores.has_grades and pick.takes_grades else None


def assess(pick: Pick, table: PickTable, tasks: int) -> Assessment:
    """Applies the rule to the results of a list of `tasks` tasks."""
    warm_up = min(WARM_UP_TASKS, tasks)
    columns = dict(enumerate(table.columns))
    warming_up = {n for n, column in columns.items() if len(column.scores) < warm_up}
    unscored = {n for n, column in columns.items() if n not in warming_up and _lacks_scores(column)}
    scored = {n: column for n, column in columns.items() if column.totals[-1].scored_tasks}
    compared = {n: column for n, column in scored.items() if n not in unscored}
    pick = replace(pick, unscored=tuple(sorted(unscored)), unranked=(), failures=_failures(columns))
    if not compared:
        pick = replace(pick, choice=None, choice_tasks=0, rivals=tuple(sorted(warming_up)))
        return Assessment(pick, {}, {})

    uses_grades = table.grade_floor is not None
    margin = _margin(pick, uses_grades=uses_grades)
    totals = [column.totals[-1] for column in compared.values()]
    is_priced = all(one.cost_microusd for one in totals)
    span = _grade_span(totals, margin) if uses_grades else 1.0
    costs = _known_costs(compared, is_priced=is_priced)
    beliefs = _beliefs(compared, span, costs)
    leader = max(beliefs, key=lambda n: (beliefs[n].mean, -beliefs[n].cost))
    qualified = [n for n in beliefs if beliefs[n].mean >= beliefs[leader].mean - margin]
    choice = min(qualified, key=lambda n: (beliefs[n].cost, -beliefs[n].mean))
    pick = replace(pick, choice=choice, choice_tasks=len(columns[choice].scores))
    if pick.goal == "cheapest" and len(qualified) > 1:
        pick = replace(pick, unranked=tuple(n for n in qualified if n not in costs))

    rivals = warming_up - {choice}
    doubts: dict[int, float] = {}  # How much each variant's open comparisons could still learn.
    for number, belief in beliefs.items():  # Steps 3 to 5. `z` counts standard errors.
        if number == choice:
            continue
        is_cheaper = belief.cost < beliefs[choice].cost
        # The variant is ruled out if `other` is clearly more than `needed` ahead of it.
        other, needed = (leader, margin) if is_cheaper else (choice, -margin)
        variance = belief.variance + beliefs[other].variance
        z = (beliefs[other].mean - belief.mean - needed) / sqrt(variance)
        if z < _OPEN_ERRORS:
            rivals.add(number)
            for side in (number, other):
                doubts[side] = doubts.get(side, 0) + exp(-_DOUBT_DECAY * z**2) / variance
    return Assessment(
        replace(pick, rivals=tuple(sorted(rivals)), is_priced=is_priced),
        {number: belief.mean for number, belief in beliefs.items()},
        {n: sqrt(doubt * beliefs[n].noise / beliefs[n].cost) for n, doubt in doubts.items()},
    )


def _lacks_scores(column: Column) -> bool:
    return column.totals[-1].scored_tasks * _TASKS_PER_SCORE_MAX < len(column.scores)


def _failures(columns: dict[int, Column]) -> tuple[VariantFailure, ...]:
    failed = [(number, column.failures) for number, column in columns.items() if column.failures]
    failed.sort(key=lambda item: -len(item[1]))
    return tuple(
        VariantFailure(variant=number, runs=len(reasons), reason=reasons[min(reasons)])
        for number, reasons in failed[:FAILURES_MAX]
    )


def _margin(pick: Pick, *, uses_grades: bool) -> float:
    """Returns the margin in the unit of the scores."""
    if pick.goal == "best":
        return 0.0
    margin = MARGIN_POINTS if pick.margin is None else pick.margin
    return margin if uses_grades else margin / 100


def _grade_span(totals: list[Totals], margin: float) -> float:
    """Returns the range of the grades, which takes the place of the 1 between two verdicts."""
    span = max(one.highest for one in totals) - min(one.lowest for one in totals)
    return max(span or margin, _SPAN_MIN)


def _known_costs(columns: dict[int, Column], *, is_priced: bool) -> dict[int, float]:
    """Returns the mean cost of a run in dollars, or else in joules where those can be ranked."""
    totals = {number: column.totals[-1] for number, column in columns.items()}
    return {
        number: max(1, one.cost_microusd if is_priced else one.energy_uj) / one.runs
        for number, one in totals.items()
        if is_priced or not one.has_default_energy
    }


def _beliefs(
    columns: dict[int, Column], span: float, costs: dict[int, float]
) -> dict[int, _Belief]:
    unknown_cost = 2 * max(costs.values(), default=1)
    correlation = _correlation(list(columns.values()), span)
    means = _corrected_means(columns, correlation)
    overall = sum(means.values()) / len(means)
    beliefs: dict[int, _Belief] = {}
    for number, column in columns.items():
        totals = column.totals[-1]
        squares = max(0.0, totals.squares - totals.score * totals.mean)  # The squared deviations.
        # One imaginary task keeps equal results from looking certain.
        noise = (1 - correlation) * (squares + span * span / 2) / (totals.tasks + 1)
        size = totals.tasks + PRIOR_TASKS
        mean = (totals.tasks * means[number] + PRIOR_TASKS * overall) / size
        beliefs[number] = _Belief(mean, noise / size, noise, costs.get(number, unknown_cost))
    return beliefs


def _correlation(columns: list[Column], span: float) -> float:
    """Estimates the share of a score's variance that is due to its task, from the common tasks."""
    common = min(_CORRELATED_TASKS_MAX, *(len(column.scores) for column in columns))
    deviations: list[list[float]] = []
    for column in columns:
        if column.totals[common].tasks:
            mean = column.totals[common].mean
            deviations.append([0 if x is None else x - mean for x in column.scores[:common]])
    squares = sum(map(_sum_of_squares, deviations))
    # The square of a task's sum, less its squares, is the sum of the products between variants.
    products = _sum_of_squares(map(sum, zip(*deviations, strict=True))) - squares
    prior = _PRIOR_SQUARES * span * span
    shared = products / max(1, len(deviations) - 1) + _PRIOR_CORRELATION * prior
    return max(_CORRELATION_MIN, min(shared / (squares + prior), _CORRELATION_MAX))


def _sum_of_squares(values: Iterable[float]) -> float:
    return sum([value * value for value in values])


def _corrected_means(columns: dict[int, Column], correlation: float) -> dict[int, float]:
    """Subtracts from each mean the `luck` of having run easy tasks (step 1).

    If A averages 0.5 over 40 tasks but 0.7 over the first 10, then those are easy. So B, which has
    run only those, loses a part of that gain of 0.2. The variants with most tasks go first.
    """

    def counted(number: int) -> int:
        return len(columns[number].scores)

    means: dict[int, float] = {}
    for tasks, numbers in groupby(sorted(columns, key=counted, reverse=True), key=counted):
        ahead = [(columns[number].totals[tasks], mean) for number, mean in means.items()]
        gains = [totals.score / totals.tasks - mean for totals, mean in ahead if totals.tasks]
        # Their mean gain, shrunk towards 0 if they are few or the variants correlate weakly.
        luck = sum(gains) / (len(gains) + 1 / correlation - 1)
        for number in numbers:
            means[number] = columns[number].totals[-1].mean - luck
    return means
