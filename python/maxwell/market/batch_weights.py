"""Turns the verdicts and the usage of competing batches into weights and shares.

A batch has the full weight until the evidence shows that a rival solves more for the same cost:

    weight = clip((its rate / the best rate * a margin for luck)^4, 1/16, 1)

A rate is the share of tasks solved, divided by the cost of a task. The margin is one and a half
standard errors of the ratio, from the verdicts and the costs of both batches. A batch keeps a
weight of 0.6 until it trails by two and a half. Luck therefore seldom separates equal batches, and
a new batch has the full weight.

Each batch's optimistic `_hoped_rate` is compared with the best of the cautious `_proven_rate`s. The
usage of running tasks counts, so a batch that never finishes one falls behind. The hoped rate
presumes that they are about to end, and that most will be solved. Time is no input, so slow tasks
are at no disadvantage.
"""

from __future__ import annotations

from math import isqrt
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.units import PPM

if TYPE_CHECKING:
    from collections.abc import Mapping

WEIGHT_PPM_MIN: Final = PPM // 16
"""Every batch keeps this part of the best batch's share."""
_EXPONENT: Final = 4
"""A rate that is a sixth lower halves the weight, and half the rate gives `WEIGHT_PPM_MIN`."""
_ERRORS_PPM: Final = 1_500_000
"""The standard errors by which a batch may trail without losing weight."""
_CLEAR_ERRORS_PPM: Final = 2_500_000
"""The standard errors by which a batch must trail to get less than `_DOUBTFUL_WEIGHT_PPM`."""
_DOUBTFUL_WEIGHT_PPM: Final = 600_000
"""Beside one rival, this weight is a share of three eighths, so that luck seldom costs much."""
_COST_VARIANCE_PPM_MIN: Final = PPM // 2
"""This variance is typical of recorded agents. A batch's first tasks often show too little."""


class Evidence(NamedTuple):
    """A batch's record. The costs of all rivals have one unit, such as microjoules.

    Attributes:
        solved: the tasks that its judge has accepted.
        ended: the tasks that have run, whether solved or not.
        ended_cost: their usage.
        running: the tasks that have started and not ended.
        running_cost: their usage so far.
        cost_variance_ppm: the variance of a task's cost, relative to the squared mean, if measured.
    """

    solved: int = 0
    ended: int = 0
    ended_cost: int = 0
    running: int = 0
    running_cost: int = 0
    cost_variance_ppm: int = 0

    @property
    def cost(self) -> int:
        return self.ended_cost + self.running_cost


class _Rate(NamedTuple):
    """The share of tasks solved, for a positive cost of a million tasks."""

    solved_ppm: int
    cost: int
    variance_ppm: int
    """The variance of the rate's logarithm."""

    def exceeds(self, other: _Rate) -> bool:
        """Compares the lowest plausible values of two rates."""
        own = self.solved_ppm * other.cost * _margin_ppm(other.variance_ppm)
        return own > other.solved_ppm * self.cost * _margin_ppm(self.variance_ppm)


def weigh[K](rivals: Mapping[K, Evidence]) -> dict[K, int]:
    """Returns the weight of each batch, in ppm. At least one has the full weight.

    >>> weigh({"good": Evidence(90, 100, 500), "poor": Evidence(9, 100, 500), "new": Evidence()})
    {'good': 1000000, 'poor': 62500, 'new': 1000000}
    """
    best, leader = _Rate(0, 1, 0), None
    for evidence in rivals.values():
        # A batch that has cost nothing takes nothing from the others.
        if evidence.cost > 0 and (rate := _proven_rate(evidence)).exceeds(best):
            best, leader = rate, evidence
    return {
        key: PPM if evidence == leader else _weight_ppm(evidence, best)
        for key, evidence in rivals.items()
    }


def shares_ppm[K](weights_ppm: Mapping[K, int]) -> dict[K, int]:
    """Returns each batch's part of what the rivals get together, rounded down."""
    total_ppm = sum(weights_ppm.values())
    return {key: weight_ppm * PPM // total_ppm for key, weight_ppm in weights_ppm.items()}


def _proven_rate(evidence: Evidence) -> _Rate:
    """Returns a batch's rate as the one to beat: cautiously, with its running tasks half done."""
    ended = max(1, evidence.ended, evidence.solved)
    cost = max(2 * PPM * evidence.cost // (2 * ended + evidence.running), _least_cost(evidence))
    return _Rate(evidence.solved * PPM // ended, cost, _hoped_rate(evidence).variance_ppm)


def _hoped_rate(evidence: Evidence) -> _Rate:
    """Returns a batch's rate as a challenger: with two more tasks, one and a half solved."""
    ended = max(evidence.ended, evidence.solved)
    solved_ppm = (2 * evidence.solved + 3) * PPM // (2 * ended + 4) or 1
    verdicts_ppm = (PPM - solved_ppm) * PPM // (solved_ppm * (ended + 2))
    task_ppm = max(_COST_VARIANCE_PPM_MIN, evidence.cost_variance_ppm)
    costs_ppm = 2 * task_ppm // max(1, 2 * ended + evidence.running)
    return _Rate(solved_ppm, _least_cost(evidence), verdicts_ppm + costs_ppm)


def _least_cost(evidence: Evidence) -> int:
    """Returns the cost of a million tasks. The cheap ones end first, so running ones count too."""
    ended_mean = PPM * evidence.ended_cost // max(1, evidence.ended)
    return max(1, ended_mean, PPM * evidence.cost // max(1, evidence.ended + evidence.running))


def _margin_ppm(variance_ppm: int, errors_ppm: int = _ERRORS_PPM) -> int:
    """Returns the factor by which luck may change a rate: three terms of the exponential series."""
    exponent_ppm = errors_ppm * isqrt(variance_ppm * PPM) // PPM
    return PPM + exponent_ppm + exponent_ppm**2 // (2 * PPM)


def _weight_ppm(evidence: Evidence, best: _Rate) -> int:
    if evidence.cost <= 0:
        return PPM
    rate = _hoped_rate(evidence)
    likely_ppm = _ratio_ppm(rate, best, _ERRORS_PPM)
    certain_ppm = _ratio_ppm(rate, best, _CLEAR_ERRORS_PPM)
    return max(WEIGHT_PPM_MIN, likely_ppm, _DOUBTFUL_WEIGHT_PPM * certain_ppm // PPM)


def _ratio_ppm(rate: _Rate, best: _Rate, errors_ppm: int) -> int:
    """Returns the ratio of two rates, with a margin for luck, to the power of `_EXPONENT`."""
    margin_ppm = _margin_ppm(rate.variance_ppm + best.variance_ppm, errors_ppm)
    plausible = rate.solved_ppm * best.cost * margin_ppm
    expected = best.solved_ppm * rate.cost * PPM
    if plausible >= expected:
        return PPM
    return PPM * plausible**_EXPONENT // expected**_EXPONENT
