"""Finds fixed-point multipliers that round every possible sum (accumulator) as ONNX does.

QLinearConv and QLinearMatMul round `float32(acc) · ratio` half to even in float32. A proof model
rounds the exact value `acc · m / 2^s` half up. Both are step functions of acc, so they agree if
their thresholds agree. The threshold T_k, the smallest accumulator that rounds to k, bounds m on
both sides:

    T_k · m + 2^(s-1) ≥ k · 2^s   and   (T_k − 1) · m + 2^(s-1) < k · 2^s.

`fit` intersects these intervals. The intersection is empty only if two products are ties in float32
and round in opposite directions. No multiplier is then exact, and `fit` picks the one that violates
the fewest intervals. Each violation moves one threshold by 1. This method is specific to Maxwell.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import numpy as np

from maxwell.errors import ProofError
from maxwell.proofs.model import MULTIPLIER_MAX, SHIFTS
from maxwell.proofs.quantise import multipliers

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

EXACT_BITS: Final = 16
"""Minimum multiplier precision for models that supply their own scales."""

THRESHOLDS_MAX: Final = 1 << 12
"""Maximum thresholds to match individually. Wider (int16) outputs use the nearest multiplier."""

_SEARCH_RADIUS: Final = 8
"""Maximum threshold shift from float32 rounding, on top of a relative error of 2^-22."""


@dataclass(frozen=True, slots=True)
class Fit:
    """Per-channel multipliers and their shared shift."""

    multipliers: tuple[int, ...]
    shift: int
    mismatches: int
    """Number of rounding thresholds, over all channels, that differ from ONNX; 0 is bit-exact."""


def onnx_round(acc: NDArray[np.int64], ratio: np.float32) -> NDArray[np.float32]:
    """Scales and rounds accumulators like ONNX, before the zero point and saturation."""
    return np.rint(acc.astype(np.float32) * ratio)


def thresholds(ratio: np.float32, span: tuple[int, int], bound: int) -> NDArray[np.int64]:
    """Returns the smallest accumulator that ONNX rounds to each k with `span[0] < k <= span[1]`.

    Thresholds outside the reachable range ±`bound` are approximate.
    """
    k = np.arange(span[0] + 1, span[1] + 1, dtype=np.float64)
    with np.errstate(all="ignore"):
        guess = np.clip((k - 0.5) / np.float64(ratio), -2.0 * bound - 2, 2.0 * bound + 2)
    near = _SEARCH_RADIUS + (bound >> 22)
    low = np.floor(guess).astype(np.int64) - near
    high = low + 2 * near
    while bool((low + 1 < high).any()):  # Bisect for all k at once.
        middle = (low + high) >> 1
        reached = onnx_round(middle, ratio) >= k
        low, high = np.where(reached, low, middle), np.where(reached, middle, high)
    return high


def _intervals(
    ratio: np.float32, span: tuple[int, int], bound: int, shift: int
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Returns the minimum and maximum multiplier that reproduces each threshold."""
    at = thresholds(ratio, span, bound)  # T_k for each k.
    k = np.arange(span[0] + 1, span[1] + 1, dtype=np.int64)
    # (2k − 1) · 2^(s-1): below 2^53 for k within 2^12 and s up to 40.
    target = (2 * k - 1) << (shift - 1)
    lower = np.ones_like(k)
    upper = np.full_like(k, MULTIPLIER_MAX)
    # Solve the module's two inequalities for m where a reachable accumulator tests them. For k ≤ 0
    # the accumulators are negative, so the inequalities swap their roles.
    first = (k > 0) & (at > 0) & (at <= bound)  # Where the first inequality constrains m.
    lower[first] = -(-target[first] // at[first])  # This rounds the quotient up.
    before = np.minimum(at - 1, bound)  # The largest reachable accumulator below T_k.
    second = (k > 0) & (before > 0)
    upper[second] = -(-target[second] // before[second]) - 1
    under = np.minimum(1 - at, bound)  # |acc| just below the threshold, for k ≤ 0
    second = (k <= 0) & (under > 0) & (1 - at <= bound)
    lower[second] = np.maximum(1, -target[second] // under[second] + 1)
    first = (k <= 0) & (at < 0) & (-at <= bound)
    upper[first] = -target[first] // -at[first]
    return lower, upper


def _best(ratio: np.float32, span: tuple[int, int], bound: int, shift: int) -> tuple[int, int]:
    """Returns a channel's best multiplier and how many rounding thresholds differ from ONNX."""
    lower, upper = _intervals(ratio, span, bound, shift)
    nearest = max(1, round(float(ratio) * 2.0**shift))
    low, high = int(lower.max(initial=1)), int(upper.min(initial=MULTIPLIER_MAX))
    if low <= high:
        return min(max(nearest, low), high), 0
    # Maximum overlap occurs at an interval endpoint. Break ties by distance to the real ratio.
    ends = np.unique(np.concatenate([lower, upper, [nearest]]))
    ends = ends[(ends >= 1) & (ends <= MULTIPLIER_MAX)]
    inside = np.searchsorted(np.sort(lower), ends, side="right")  # Intervals around each end.
    inside -= np.searchsorted(np.sort(upper), ends, side="left")
    most_inside = int(inside.max())
    ends = ends[inside == most_inside]
    return int(ends[np.argmin(np.abs(ends - nearest))]), len(lower) - most_inside


def fit(ratios: Sequence[float], bounds: Sequence[int], span: tuple[int, int]) -> Fit:
    """Chooses multipliers and a shift that match ONNX rounding.

    Args:
        ratios: Positive float32 multiplier of each channel.
        bounds: Largest |acc| of each channel; 0 marks a dead (always zero) channel.
        span: Output range with the zero point subtracted. Values outside it saturate.

    Returns:
        The exact fit with the smallest shift, or otherwise the fit with the fewest mismatches.

    Raises:
        ProofError: MX1704, as for `quantise.multipliers`.
    """
    nearest, shift = multipliers(ratios, bounds, bits=EXACT_BITS)
    if span[1] - span[0] > THRESHOLDS_MAX:
        nearest, shift = multipliers(ratios, bounds, bits=24)
        return Fit(nearest, shift, span[1] - span[0])
    best: Fit | None = None
    for shift in (s for s in SHIFTS if s >= shift):
        chosen = _with_shift(ratios, bounds, span, shift)
        if chosen is not None and (best is None or chosen.mismatches < best.mismatches):
            best = chosen
        if chosen is None or chosen.mismatches == 0:
            break
    if best is None:
        raise ProofError(
            "the scales cannot be represented by a multiplier and shift", code="MX1704"
        )
    return best


def _with_shift(
    ratios: Sequence[float], bounds: Sequence[int], span: tuple[int, int], shift: int
) -> Fit | None:
    """Returns the best multipliers for a shift, or None if any is out of range."""
    chosen: list[int] = []
    mismatches = 0
    for ratio, bound in zip(ratios, bounds, strict=True):
        if bound == 0:
            chosen.append(1)
            continue
        if not 1 <= round(ratio * 2.0**shift) <= MULTIPLIER_MAX:
            return None
        value, wrong = _best(np.float32(ratio), span, bound, shift)
        if bound * value + (1 << (shift - 1)) >= 1 << 62:
            return None
        chosen.append(value)
        mismatches += wrong
    return Fit(tuple(chosen), shift, mismatches)
