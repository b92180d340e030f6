"""Confidence intervals for shares of solved tasks, and for their differences.

The task is the unit of sampling. Each interval is a score interval for binary outcomes, at the
effective sample size (Kish, 1965) that the correlation between a task's repetitions leaves.
A grade counts as a share of its scale, as if it came from any number of repetitions. Unlike
Student's interval, this allows for the rare low grades that a sample of high ones may lack.
"""

from __future__ import annotations

import math
from statistics import NormalDist, fmean
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.records.comparison import Estimate

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

ERROR_RATE: Final = 0.05
_PRIOR_VARIATION: Final = 0.25
"""Pulls the design effect towards full correlation, because a few tasks cannot rule that out."""
_BISECTIONS: Final = 40


class Sample(NamedTuple):
    """A summary of each task's share of solved runs, or of its difference between two shares."""

    mean: float
    magnitude: float
    """The mean of the absolute values."""
    size: float
    """The number of independent runs that would be as informative."""


def sample_of(values: Sequence[float], repetitions: float) -> Sample:
    """Summarises one value for each task. Repetitions that always agree do not add to the size.

    >>> sample_of([1.0, 0.0, 1.0, 0.0], repetitions=5).size
    4.0
    """
    tasks = len(values)
    mean = fmean(values)
    magnitude = fmean(map(abs, values))
    variation = math.fsum((value - mean) ** 2 for value in values)
    # One run per task would give only 0 or ±1. The less the tasks' means vary compared with that,
    # the more independent runs each task is worth.
    single_run_variation = tasks * (magnitude - mean**2)
    gain = (single_run_variation + _PRIOR_VARIATION) / (variation + _PRIOR_VARIATION)
    return Sample(mean, magnitude, tasks * min(gain, repetitions))


def share_interval(shares: Sample, error_rate: float = ERROR_RATE) -> Estimate:
    """Returns the interval of Wilson (1927)."""
    return _score_interval(shares, lambda share: share * (1 - share), 0.0, error_rate)


def paired_interval(differences: Sample, error_rate: float = ERROR_RATE) -> Estimate:
    """Returns the interval of Tango (1998), which inverts McNemar's test."""
    losses = (differences.magnitude - differences.mean) / 2

    def variance(difference: float) -> float:
        # Given the difference, the likeliest share of losses is the root of a quadratic.
        linear = (2 - differences.mean) * difference - differences.magnitude
        discriminant = linear**2 + 8 * losses * difference * (1 - difference)
        likeliest_losses = (math.sqrt(max(0.0, discriminant)) - linear) / 4
        return 2 * likeliest_losses + difference * (1 - difference)

    return _score_interval(differences, variance, -1.0, error_rate)


def unpaired_interval(first: Sample, second: Sample, error_rate: float = ERROR_RATE) -> Estimate:
    """Returns the interval of Newcombe (1998) for the first share minus the second."""
    one = share_interval(first, error_rate)
    other = share_interval(second, error_rate)
    difference = one.value - other.value
    return Estimate(
        difference,
        difference - math.hypot(one.value - one.low, other.high - other.value),
        difference + math.hypot(one.high - one.value, other.value - other.low),
    )


def _score_interval(
    sample: Sample, variance: Callable[[float], float], lowest: float, error_rate: float
) -> Estimate:
    """Finds the true values that a score test accepts. `variance` is that of one run at each."""
    quantile = NormalDist().inv_cdf(1 - error_rate / 2)

    def bound(rejected: float) -> float:
        accepted = sample.mean
        for _ in range(_BISECTIONS):
            middle = (accepted + rejected) / 2
            if sample.size * (middle - sample.mean) ** 2 <= quantile**2 * variance(middle):
                accepted = middle
            else:
                rejected = middle
        return rejected

    return Estimate(sample.mean, bound(lowest), bound(1.0))
