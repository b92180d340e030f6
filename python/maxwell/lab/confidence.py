"""Confidence intervals for the mean of a small sample, using Student's t distribution."""

from __future__ import annotations

from math import cos, pi, sin, sqrt, tan
from statistics import stdev
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence


def half_width(values: Sequence[float]) -> float:
    """Returns the half-width of the 95 % confidence interval for the mean of two or more values."""
    return _t_quantile(len(values) - 1) * stdev(values) / sqrt(len(values))


def _t_quantile(freedom: int) -> float:
    """Returns the two-sided 95 % quantile of Student's t, to the three decimals of printed tables.

    With t = √freedom · tan θ, the density of θ is proportional to cos θ to the power of
    `freedom - 1`. Bisection finds the angle that encloses 95 % of it.
    """
    wanted = 0.95 * _cosine_integral(freedom - 1, pi / 2)
    low, high = 0.0, pi / 2
    while high - low > 1e-12:
        middle = (low + high) / 2
        if _cosine_integral(freedom - 1, middle) < wanted:
            low = middle
        else:
            high = middle
    return round(sqrt(freedom) * tan(low), 3)


def _cosine_integral(power: int, angle: float) -> float:
    """Integrates a power of the cosine from 0 to `angle`, by the reduction formula."""
    total = sin(angle) if power % 2 else angle
    for n in range(2 + power % 2, power + 1, 2):
        total = (cos(angle) ** (n - 1) * sin(angle) + (n - 1) * total) / n
    return total
