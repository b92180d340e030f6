"""Ranks groups of tasks by their mean grade or share solved, and tells differences from noise."""

from __future__ import annotations

import math
import statistics
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

import msgspec
from msgspec.structs import replace

from maxwell.batch.comparison.repetition_scores import pass_at_k, share_always_solved
from maxwell.batch.comparison.share_intervals import (
    ERROR_RATE,
    paired_interval,
    sample_of,
    share_interval,
    unpaired_interval,
)
from maxwell.records.comparison import ComparedGroup

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

    from maxwell.batch.comparison.grade_scale import GradeScale
    from maxwell.batch.comparison.share_intervals import Sample
    from maxwell.records.comparison import Estimate


class _Measure(NamedTuple):
    """A group's share of solved runs for each task, or its grade as a share of the scale."""

    by_task: dict[int, float]
    mean: float
    """Without the rounding of each task's share, so that a tie gives a difference of exactly 0."""
    repetitions: float  # The runs per task; infinite for grades (see `share_intervals`).

    def sample(self) -> Sample:
        return sample_of(list(self.by_task.values()), self.repetitions)


class GroupTally(msgspec.Struct):
    """The runs with one combination of values. All of its tasks have equally many."""

    values: tuple[str, ...]
    solved_by_task: dict[int, int] = {}
    runs: int = 0
    cost_microusd: int = 0
    energy_uj: int = 0
    has_default_energy: bool = False
    grades_by_task: dict[int, list[float]] = {}
    has_one_variant: bool = True
    """Whether a task's runs differ only in their repetition."""

    @property
    def solved(self) -> int:
        return sum(self.solved_by_task.values())

    @property
    def repetitions(self) -> int:
        return self.runs // len(self.solved_by_task)

    def mean_grade(self, tasks: Collection[int] = ()) -> float:
        """Returns the mean over some of its tasks, by default all."""
        by_task = self.grades_by_task
        grades = list(chain.from_iterable(by_task[task] for task in tasks or by_task))
        return statistics.mean(grades) if grades else 0.0

    def shares(self) -> _Measure:
        repetitions = self.repetitions
        by_task = {task: solved / repetitions for task, solved in self.solved_by_task.items()}
        return _Measure(by_task, self.solved / self.runs, repetitions)

    def grades(self, scale: GradeScale) -> _Measure:
        by_task = {
            task: statistics.fmean([scale.share(grade) for grade in grades])
            for task, grades in self.grades_by_task.items()
        }
        return _Measure(by_task, scale.share(self.mean_grade()), math.inf)


class _Difference(NamedTuple):
    estimate: Estimate
    is_within_noise: bool


def ranked_groups(
    tallies: Collection[GroupTally],
    scale: GradeScale | None = None,
    *,
    first: tuple[str, ...] | None = None,
) -> list[ComparedGroup]:
    """Returns the leading group first, and those without tasks last.

    With `scale`, each run has a grade. The group with the values `first` leads, whatever its score.
    """
    empty = [_group(tally, scale) for tally in tallies if not tally.runs]
    rank = partial(_rank, has_energy=not any(tally.has_default_energy for tally in tallies))
    ranked = sorted((tally for tally in tallies if tally.runs), key=rank)
    ranked.sort(key=lambda tally: tally.values != first)
    groups = [_group(tally, scale) for tally in ranked]
    if len(ranked) < 2:
        return [*groups, *empty]
    for place, share in enumerate(_differences([tally.shares() for tally in ranked]), 1):
        groups[place] = replace(
            groups[place], difference=share.estimate, is_within_noise=share.is_within_noise
        )
    if scale is not None:
        for place, grade in enumerate(_differences([tally.grades(scale) for tally in ranked]), 1):
            shared = ranked[place].grades_by_task.keys() & ranked[0].grades_by_task.keys()
            own, best = ranked[place].mean_grade(shared), ranked[0].mean_grade(shared)
            difference = scale.difference(own, best, grade.estimate)
            groups[place] = replace(
                groups[place], grade_difference=difference, is_within_noise=grade.is_within_noise
            )
    return [*groups, *empty]


def _rank(tally: GroupTally, *, has_energy: bool) -> tuple[float, float, float]:
    """In dollars, a group without a price comes last among its equals."""
    cost = tally.energy_uj if has_energy else tally.cost_microusd or math.inf
    return -tally.mean_grade(), -tally.solved / tally.runs, cost / tally.runs


def _differences(ranked: Sequence[_Measure]) -> list[_Difference]:
    """Returns the difference from the first group for each of the others."""
    best, *others = ranked
    best_sample = best.sample()
    intervals = [_difference(measure, best, best_sample) for measure in others]

    # The best is chosen after the fact, so any pair could have been tested (Bonferroni).
    pair_error_rate = ERROR_RATE / math.comb(len(ranked), 2)
    bounds = [interval(pair_error_rate) for interval in intervals]
    within_noise = [one.low <= 0 <= one.high for one in bounds]
    # Of the k (k - 1) / 2 differences between k contenders, the k - 1 shown favour the winner.
    # Their error rate shrinks by that proportion (Benjamini and Yekutieli, 2005).
    contenders = max(2, 1 + sum(within_noise))
    error_rate = ERROR_RATE * 2 / contenders
    return [
        _Difference(interval(error_rate), verdict)
        for interval, verdict in zip(intervals, within_noise, strict=True)
    ]


def _difference(
    measure: _Measure, best: _Measure, best_sample: Sample
) -> Callable[[float], Estimate]:
    """Returns the interval of a group's difference from the best, for any error rate."""
    shared = [task for task in measure.by_task if task in best.by_task]
    if not shared:
        return partial(unpaired_interval, measure.sample(), best_sample)
    differences = [measure.by_task[task] - best.by_task[task] for task in shared]
    sample = sample_of(differences, max(measure.repetitions, best.repetitions))
    if measure.by_task.keys() == best.by_task.keys():
        sample = sample._replace(mean=measure.mean - best.mean)
    return partial(paired_interval, sample)


def _group(tally: GroupTally, scale: GradeScale | None) -> ComparedGroup:
    solved = tally.solved
    has_energy = solved and not tally.has_default_energy
    group = ComparedGroup(
        values=tally.values,
        tasks=len(tally.solved_by_task),
        runs=tally.runs,
        solved=solved,
        share=share_interval(tally.shares().sample()) if tally.runs else None,
        difference=None,
        is_within_noise=None,
        cost_microusd=tally.cost_microusd,
        energy_uj=tally.energy_uj,
        cost_per_solved_microusd=tally.cost_microusd // solved if solved else None,
        energy_per_solved_uj=tally.energy_uj // solved if has_energy else None,
        has_default_energy=tally.has_default_energy,
    )
    if tally.runs and scale is not None:
        shares = share_interval(tally.grades(scale).sample())
        group = replace(group, grade=scale.interval(tally.mean_grade(), shares))
    if tally.runs and tally.repetitions > 1 and tally.has_one_variant:
        counts = tally.solved_by_task.values()
        group = replace(
            group,
            pass_at_k=pass_at_k(counts, tally.repetitions),
            share_always_solved=share_always_solved(counts, tally.repetitions),
        )
    return group
