"""Fits the host's thermal constants to sensor data for `maxwell calibrate --thermal`.

Solves C dT/dt = P − (T − T_in)/R by least squares in the form (T' − T)/Δt = a P + b (T − T_in),
with C = 1/a and R = −a/b. Data with a nearly constant temperature is rejected.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
import numpy as np

from maxwell.errors import EnergyError

if TYPE_CHECKING:
    from collections.abc import Sequence

SAMPLES_MIN: Final = 20
SPREAD_K_MIN: Final = 1.0


class ThermalFit(msgspec.Struct, frozen=True, kw_only=True):
    """Fitted constants of a one-node RC model."""

    resistance_k_per_w: float
    capacity_j_per_k: float
    tau_s: float
    residual_k_per_s: float
    samples: int


def fit_rc(
    t_s: Sequence[float], t_c: Sequence[float], power_w: Sequence[float], inlet_c: Sequence[float]
) -> ThermalFit:
    """Fits thermal resistance and heat capacity to samples at increasing times `t_s`.

    Raises:
        EnergyError: MX1401 if the samples do not determine the constants.
    """
    if not len(t_s) == len(t_c) == len(power_w) == len(inlet_c):
        raise EnergyError("sensor series have different lengths", code="MX1401")
    t, temperature = np.asarray(t_s, dtype=float), np.asarray(t_c, dtype=float)
    if len(t) < SAMPLES_MIN or float(np.ptp(temperature)) < SPREAD_K_MIN:
        raise EnergyError(
            f"too few readings or too little temperature variation to calibrate ({len(t)} "
            "readings)",
            code="MX1401",
            hint="vary the load for several minutes during calibration",
        )
    steps = np.diff(t)
    if float(steps.min()) <= 0:
        raise EnergyError("reading timestamps are not increasing", code="MX1401")
    slope = np.diff(temperature) / steps
    rise = (temperature - np.asarray(inlet_c, dtype=float))[:-1]
    columns = np.stack([np.asarray(power_w, dtype=float)[:-1], rise], axis=1)
    solution = np.linalg.lstsq(columns, slope, rcond=None)[0]
    a, b = float(solution[0]), float(solution[1])
    if a <= 0 or b >= 0:
        raise EnergyError(
            "the readings do not fit the thermal model",
            code="MX1401",
            hint="measure the power and temperature of the same component",
        )
    residual = float(np.sqrt(np.mean((columns @ solution - slope) ** 2)))
    return ThermalFit(
        resistance_k_per_w=-a / b,
        capacity_j_per_k=1 / a,
        tau_s=-1 / b,
        residual_k_per_s=residual,
        samples=len(t),
    )
