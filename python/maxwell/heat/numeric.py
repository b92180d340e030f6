"""Clamping and low-pass filtering for both scalars and NumPy arrays.

These let each control rule be written once: `HeatNode` passes floats and
`maxwell.lab.heat.sim.vectorised` passes arrays. NumPy is not imported at run time, so only thermal
simulations pay for loading it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

Number = TypeVar("Number", float, "NDArray[np.float64]")
"""A scalar for one node, or an array with one element per node."""
type BoolLike = bool | NDArray[np.bool_]
"""The result of comparing `Number` values."""


def at_least(value: Number, limit: Number | float) -> Number:
    """Clamps `value` to a lower bound. A scalar NaN becomes the bound."""
    if isinstance(value, (float, int)):
        return max(limit, value)  # pyright: ignore[reportReturnType] the limit is also a scalar
    return value.clip(min=limit)


def at_most(value: Number, limit: Number | float) -> Number:
    """Clamps `value` to an upper bound. A scalar NaN becomes the bound."""
    if isinstance(value, (float, int)):
        return min(limit, value)  # pyright: ignore[reportReturnType] as above
    return value.clip(max=limit)


def low_pass(value: Number, new: Number, dt_s: float, tau_s: float) -> Number:
    """Advances a first-order low-pass filter with time constant `tau_s` by one sample."""
    return value + (new - value) * dt_s / (tau_s + dt_s)
