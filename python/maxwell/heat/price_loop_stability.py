"""Stability margins of the price loop, modelled as a delayed integrator K·e^(−sD)/s.

K is the loop gain, D the delay, τ the heat sink's time constant and s the Laplace variable.

Pricing on predicted temperature cancels the heat sink's lag. Pricing on current temperature gives
K·e^(−sD)/(s(1+sτ)), whose phase margin is only a few degrees. Both cases are solved numerically;
`maxwell lab heat --gain` checks them in simulation.

A shorter interval between decisions is less destabilising than a steeper price slope, because the
cost of a move filters out small price differences.
"""

from __future__ import annotations

from math import atan, degrees, pi, sqrt
from typing import NamedTuple


class Margins(NamedTuple):
    """A control loop's gain and stability margins."""

    gain_per_s: float
    phase_margin_deg: float
    gain_margin: float


def margins(gain_per_s: float, delay_s: float, lag_s: float = 0.0) -> Margins:
    """Returns the stability margins of K·e^(−sD)/(s(1+s·lag)).

    Args:
        gain_per_s: the loop gain K.
        delay_s: the total loop delay D.
        lag_s: the thermal lag; 0 if prediction cancels it.
    """
    if lag_s == 0:
        crossover = gain_per_s
    else:
        # |K/(jω(1+jωτ))| = 1: a quadratic in ω².
        a = lag_s * lag_s
        crossover = sqrt((sqrt(1 + 4 * a * gain_per_s * gain_per_s) - 1) / (2 * a))
    phase = 90 - degrees(crossover * delay_s) - degrees(atan(crossover * lag_s))
    low, high = 1e-9, pi / (2 * delay_s)
    for _ in range(100):
        middle = (low + high) / 2
        if middle * delay_s + atan(middle * lag_s) < pi / 2:
            low = middle
        else:
            high = middle
    at_180 = high
    gain_there = gain_per_s / (at_180 * sqrt(1 + (at_180 * lag_s) ** 2))
    return Margins(gain_per_s, phase, 1 / gain_there)


def loop_gain_per_s(
    *, movable_w: float, kappa: float, resistance_k_per_w: float, span_k: float, redecide_s: float,
    softness_ln: float,
) -> float:  # fmt: skip
    """Returns the gain of the feedback loop between price and migration, in 1/s.

    K = 2·L·κ·(R/ΔT)/(T_re·s), where L is the movable load, κ the price gain, R the thermal
    resistance, ΔT the span from reference to trip temperature, T_re the interval between migration
    decisions and s the saving in ln(price) at which a process always tries to migrate.
    """
    return 2 * movable_w * kappa * resistance_k_per_w / span_k / (redecide_s * softness_ln)
