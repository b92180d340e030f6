"""Ranks groups of tasks by their share solved, and tells their differences from noise."""

from __future__ import annotations

import math
from functools import partial
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from maxwell.observe.share_intervals import (
    ERROR_RATE,
    paired_interval,
    sample_of,
    share_interval,
    unpaired_interval,
)
from maxwell.records.comparison import ComparedGroup

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from maxwell.observe.share_intervals import Sample
    from maxwell.records.comparison import Estimate


class GroupTally(msgspec.Struct):
    """The runs with one combination of values. All of its tasks have equally many."""

    values: tuple[str, ...]
    solved_by_task: dict[int, int] = {}
    runs: int = 0
    cost_microusd: int = 0
    energy_uj: int = 0

    @property
    def solved(self) -> int:
        return sum(self.solved_by_task.values())

    @property
    def repetitions(self) -> int:
        return self.runs // len(self.solved_by_task)

    def shares(self) -> dict[int, float]:
        repetitions = self.repetitions
        return {task: solved / repetitions for task, solved in self.solved_by_task.items()}

    def sample(self) -> Sample:
        return sample_of(list(self.shares().values()), self.repetitions)


def ranked_groups(tallies: Collection[GroupTally]) -> list[ComparedGroup]:
    """Returns the best group first, and those without tasks last.

    Any two groups must have the same tasks, or none in common.
    """
    empty = [_group(tally) for tally in tallies if not tally.runs]
    ranked = sorted((tally for tally in tallies if tally.runs), key=_rank)
    if len(ranked) < 2:
        return [*map(_group, ranked), *empty]
    best, *others = ranked
    best_sample = best.sample()
    intervals = [_difference(tally, best, best_sample) for tally in others]

    # The best is chosen after the fact, so any pair could have been tested (Bonferroni).
    pair_error_rate = ERROR_RATE / math.comb(len(ranked), 2)
    verdicts = [interval(pair_error_rate).high >= 0 for interval in intervals]
    # Of the k (k - 1) / 2 differences between k contenders, the k - 1 shown favour the winner.
    # Their error rate shrinks by that proportion (Benjamini and Yekutieli, 2005).
    contenders = max(2, 1 + sum(verdicts))
    error_rate = ERROR_RATE * 2 / contenders
    behind = [
        replace(_group(tally), difference=interval(error_rate), is_within_noise=verdict)
        for tally, interval, verdict in zip(others, intervals, verdicts, strict=True)
    ]
    return [_group(best), *behind, *empty]


def _rank(tally: GroupTally) -> tuple[float, float]:
    return -tally.solved / tally.runs, tally.energy_uj / tally.runs


def _difference(
    tally: GroupTally, best: GroupTally, best_sample: Sample
) -> Callable[[float], Estimate]:
    """Returns the interval of a group's difference from the best, for any error rate."""
    if tally.solved_by_task.keys() != best.solved_by_task.keys():
        return partial(unpaired_interval, tally.sample(), best_sample)
    best_shares = best.shares()
    differences = [share - best_shares[task] for task, share in tally.shares().items()]
    sample = sample_of(differences, max(tally.repetitions, best.repetitions))
    exact_mean = tally.solved / tally.runs - best.solved / best.runs  # A tie gives exactly 0.
    return partial(paired_interval, sample._replace(mean=exact_mean))


def _group(tally: GroupTally) -> ComparedGroup:
    solved = tally.solved
    return ComparedGroup(
        values=tally.values,
        tasks=len(tally.solved_by_task),
        runs=tally.runs,
        solved=solved,
        share=share_interval(tally.sample()) if tally.runs else None,
        difference=None,
        is_within_noise=None,
        cost_microusd=tally.cost_microusd,
        energy_uj=tally.energy_uj,
        cost_per_solved_microusd=tally.cost_microusd // solved if solved else None,
        energy_per_solved_uj=tally.energy_uj // solved if solved else None,
    )
