"""Floating-point helpers whose results are identical on every machine.

IEEE 754 fixes the result of +, -, ×, ÷, square roots and rounding. It does not fix BLAS, the
platform's math library or the order of NumPy's reductions, so the importer uses none of those on
floats.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from numpy.typing import NDArray


def sum_rows(values: NDArray[np.float64]) -> NDArray[np.float64]:
    """Sums the last axis by repeatedly adding its second half to its first."""
    while (length := values.shape[-1]) > 1:
        half = length // 2
        folded = values[..., :half] + values[..., half : 2 * half]
        if length % 2:
            folded[..., 0] += values[..., -1]
        values = folded
    return values[..., 0]


def row_lengths(values: NDArray[np.float64]) -> NDArray[np.float64]:
    """Returns the Euclidean length of the last axis."""
    return np.sqrt(sum_rows(values * values))


def ceil_log2(value: float) -> int:
    """Returns the smallest n such that 2^n ≥ `value`, which must be positive."""
    mantissa, exponent = math.frexp(value)
    return exponent - (mantissa == 0.5)


def floor_log2(value: float) -> int:
    """Returns the largest n such that 2^n ≤ `value`, which must be positive."""
    return math.frexp(value)[1] - 1


def power_of_two(exponent: int) -> float:
    """Returns 2^`exponent` exactly."""
    return math.ldexp(1.0, exponent)


def round_up(value: float, bits: int) -> float:
    """Rounds a positive number up to `bits` significant bits."""
    mantissa, exponent = math.frexp(value)
    return math.ldexp(math.ceil(math.ldexp(mantissa, bits)), exponent - bits)
