"""Converts a batch's grades to shares, for which there are intervals, and back."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

from maxwell.records.comparison import Estimate

if TYPE_CHECKING:
    from collections.abc import Collection


class GradeScale:
    """The smallest range that holds 0, `top` and all grades, which may be any finite numbers.

    A sample can lack the highest grade, so the top is 1 if none is stated and no grade is negative.
    """

    def __init__(self, grades: Collection[float], top: float | None = None) -> None:
        self.lowest = min(0.0, min(grades, default=0.0))
        self.highest = max([top or 0.0, *grades])
        self.is_known = self.lowest < self.highest  # Otherwise, nothing shows the scale.
        if top is None and self.lowest == 0:
            self.highest = max(1.0, self.highest)
        # Measured in this unit, the width neither overflows nor vanishes.
        self._unit = max(-self.lowest, self.highest)
        self._start = self.lowest / self._unit
        self._width = self.highest / self._unit - self._start

    def share(self, grade: float) -> float:
        return (grade / self._unit - self._start) / self._width

    def interval(self, grade: float, shares: Estimate) -> Estimate:
        """Returns a mean grade, or a difference of two, with the interval of its share."""
        low = grade + (shares.low - shares.value) * self._width * self._unit
        high = grade + (shares.high - shares.value) * self._width * self._unit
        return Estimate(_finite(grade), _finite(low), _finite(high))

    def difference(self, grade: float, other: float, shares: Estimate) -> Estimate:
        return self.interval(_finite(grade - other), shares)


def _finite(number: float) -> float:
    """JSON has no infinity."""
    return max(-sys.float_info.max, min(number, sys.float_info.max))
