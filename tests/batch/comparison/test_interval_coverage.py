"""A comparison's intervals cover the true values in simulated evaluations.

Running this file prints the tables in `docs/measurements.md`.
"""

import math
from statistics import NormalDist, fmean

import numpy as np
import pytest

from maxwell.batch.comparison.grade_scale import GradeScale
from maxwell.batch.comparison.group_ranking import GroupTally, ranked_groups

pytestmark = pytest.mark.slow

COMPARISONS = 1_000
DESIGNS = ((1, 0.5), (5, 0.1), (5, 0.9))
"""The repetitions, and the part of the variance of a run's difficulty that they share."""
COMMON = 0.7
"""The fraction of that part which a task has under every value."""
GRADE_WEIGHTS = {
    "mostly 9 and 10": (1, 1, 1, 2, 2, 3, 5, 15, 35, 35),
    "70 % are 10": (2, 1, 1, 1, 1, 1, 2, 6, 15, 70),
    "8 to 10, and 2 % are 1": (2, 0, 0, 0, 0, 0, 0, 8, 30, 60),
    "mostly 8 to 10, none below 5": (0, 0, 0, 0, 1, 2, 7, 25, 40, 25),
    "65 % are 9": (0.5, 0.5, 0.5, 0.5, 1, 1, 2, 9, 65, 20),
    "uniform": (1,) * 10,
}
"""How often each grade from 1 to 10 occurs."""


def simulated_groups(random, shares, tasks, design, is_paired):
    """A run is solved if its difficulty, a standard normal variable, is below a threshold."""
    repetitions, correlation = design
    common = random.normal(0, math.sqrt(correlation * COMMON), (len(shares), tasks, 1))
    for number, share in enumerate(shares):
        task_set = 0 if is_paired else number
        own = random.normal(0, math.sqrt(correlation * (1 - COMMON)), (tasks, 1))
        luck = random.normal(0, math.sqrt(1 - correlation), (tasks, repetitions))
        solved = (common[task_set] + own + luck < NormalDist().inv_cdf(share)).sum(axis=1)
        by_task = dict(enumerate(solved.tolist(), task_set * tasks))
        yield GroupTally((str(number),), by_task, tasks * repetitions)


def simulate(shares, tasks, design, *, is_paired=True):
    """Returns the coverage of shares and of differences, and how often any is beyond noise.

    Without `shares`, each comparison draws two from 2 to 98 %.
    """
    random = np.random.default_rng(1)
    share_hits, difference_hits, findings = [], [], []
    for _ in range(COMPARISONS):
        true = shares or random.uniform(0.02, 0.98, 2).tolist()
        groups = ranked_groups(list(simulated_groups(random, true, tasks, design, is_paired)))
        best_share = true[int(groups[0].values[0])]
        for group in groups:
            share = true[int(group.values[0])]
            share_hits.append(group.share.low <= share <= group.share.high)
            if difference := group.difference:
                difference_hits.append(difference.low <= share - best_share <= difference.high)
        findings.append(not all(group.is_within_noise for group in groups[1:]))
    return fmean(share_hits), fmean(difference_hits), fmean(findings)


@pytest.mark.parametrize("design", DESIGNS)
@pytest.mark.parametrize("tasks", [20, 500])
def test_intervals_cover_the_true_values(tasks, design):
    shares, differences, _ = simulate(None, tasks, design)
    assert 0.93 <= shares <= 0.98
    assert 0.93 <= differences <= 0.98


def test_luckiest_of_equal_values_is_rarely_a_finding():
    _, differences, findings = simulate([0.5] * 5, 100, DESIGNS[0])
    assert 0.93 <= differences <= 0.98
    assert findings <= 0.05


def simulate_grades(weights, tasks=80):
    """Returns the coverage of the mean grades of two equal values, and of their difference."""
    random = np.random.default_rng(1)
    chances = np.array(weights) / sum(weights)
    true_mean = chances @ np.arange(1, 11)
    mean_hits, difference_hits = [], []
    for _ in range(COMPARISONS):
        grades = random.choice(np.arange(1.0, 11.0), (2, tasks), p=chances).tolist()
        tallies = [
            GroupTally(
                (str(number),),
                dict.fromkeys(range(tasks), 1),
                tasks,
                grades_by_task={task: [grade] for task, grade in enumerate(own)},
            )
            for number, own in enumerate(grades)
        ]
        groups = ranked_groups(tallies, GradeScale([*grades[0], *grades[1]]))
        mean_hits += [group.grade.low <= true_mean <= group.grade.high for group in groups]
        difference = groups[1].grade_difference
        difference_hits.append(difference.low <= 0 <= difference.high)
    return fmean(mean_hits), fmean(difference_hits)


@pytest.mark.parametrize("name", GRADE_WEIGHTS)
def test_intervals_cover_the_true_mean_grade(name):
    means, differences = simulate_grades(GRADE_WEIGHTS[name])
    assert 0.93 <= means <= 0.98
    assert 0.93 <= differences <= 0.98


@pytest.mark.parametrize("top", [None, 10])
def test_interval_covers_the_mean_if_most_samples_lack_the_highest_grade(top):
    random, tasks, unit = np.random.default_rng(1), 12, top or 1
    hits = []
    for _ in range(COMPARISONS):
        shares = np.where(random.random(tasks) < 0.05, 1.0, random.uniform(0, 0.1, tasks))
        grades = (shares * unit).tolist()
        by_task = {task: [grade] for task, grade in enumerate(grades)}
        tally = GroupTally(("a",), dict.fromkeys(range(tasks), 1), tasks, grades_by_task=by_task)
        (group,) = ranked_groups([tally], GradeScale(grades, top))
        hits.append(group.grade.low <= (0.05 + 0.95 * 0.05) * unit <= group.grade.high)
    assert fmean(hits) >= 0.93


def grade_table_lines():
    for name, weights in GRADE_WEIGHTS.items():
        cells = [
            " / ".join(map(marked, simulate_grades(weights, tasks))) for tasks in (20, 80, 500)
        ]
        yield f"| {name} | {' | '.join(cells)} |"


def table_lines():
    cases = (
        ("random", None, True),
        ("random, not paired", None, False),
        ("60 and 50 %", [0.6, 0.5], True),
        ("95 and 90 %", [0.95, 0.9], True),
        ("2 and 5 %", [0.02, 0.05], True),
        ("five of 50 %", [0.5] * 5, True),
    )
    for title, shares, is_paired in cases:
        for tasks in (20, 100, 500):
            cells = [title, str(tasks)]
            for design in DESIGNS:
                *coverage, findings = simulate(shares, tasks, design, is_paired=is_paired)
                cell = " / ".join(map(marked, coverage))
                are_equal = shares and len(set(shares)) == 1
                cells.append(f"{cell} ({100 * findings:.1f})" if are_equal else cell)
            yield f"| {' | '.join(cells)} |"


def marked(coverage):
    text = f"{100 * coverage:.1f}"
    return text if 0.93 <= coverage <= 0.98 else f"**{text}**"


if __name__ == "__main__":
    print("\n".join([*table_lines(), "", *grade_table_lines()]))  # noqa: T201
