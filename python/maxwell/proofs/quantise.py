"""Quantisation parameters and the elementwise functions used to build lookup tables.

A proof model integer `n` represents the real value `scale · n`, which ONNX stores as `n + zero`.
Rounding follows ONNX (half to even, in float32), so a table matches the ONNX function over its
whole domain.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

import numpy as np

from maxwell.errors import ProofError
from maxwell.proofs.model import MULTIPLIER_MAX, SHIFTS, VALUE_MAX, VALUE_MIN

if TYPE_CHECKING:
    from collections.abc import Sequence

    from numpy.typing import NDArray

type Floats = NDArray[np.float64]

MULTIPLIER_BITS: Final = 13
"""Default multiplier precision. The relative error is at most 2^-14: 0.008 on an output of 127."""


GRID_MIN: Final = 2.0**-60
GRID_MAX: Final = 2.0**60
"""Scale limits that keep a product of two scales within float32. Smaller values count as zero."""

SATURATED: Final = 1 << 20
"""A requantised value that is beyond the range of every tensor."""


@dataclass(frozen=True, slots=True)
class Grid:
    """Quantisation parameters of a tensor: scale, zero point and integer range."""

    scale: float
    """Real value of one unit; a positive single-precision number."""
    zero: int
    """ONNX's zero point: the stored value of 0.0."""
    lo: int
    hi: int
    """Largest stored value; `lo` is the smallest."""

    @classmethod
    def symmetric(cls, absmax: float, bits: int = 8) -> Grid:
        """Returns symmetric quantisation parameters that cover ±`absmax` with `bits` bits.

        Raises:
            ProofError: MX1704 if the scale would exceed `GRID_MAX`.
        """
        top = 2 ** (bits - 1) - 1
        if not absmax / top <= GRID_MAX:
            raise ProofError(
                f"values of ±{absmax:.3g} are too large to quantise",
                code="MX1704",
                hint="check the model's weights and calibration inputs",
            )
        # Any scale works for an all-zero tensor, so use 1.
        scale = float(np.float32(absmax / top)) if absmax > 0 else 1.0
        return cls(max(scale, GRID_MIN), 0, -top, top)

    @property
    def dtype(self) -> np.dtype[np.generic]:
        """The integer dtype whose range is exactly `lo` to `hi`."""
        sizes = {0xFF: 1, 0xFFFF: 2}
        return np.dtype(f"{'i' if self.lo < 0 else 'u'}{sizes[self.hi - self.lo]}")

    @property
    def range(self) -> tuple[int, int]:
        """The minimum and maximum integer after subtracting the zero point."""
        return self.lo - self.zero, self.hi - self.zero

    def to_ints(self, real: NDArray[np.floating]) -> NDArray[np.int16]:
        """Rounds and saturates like ONNX's QuantizeLinear.

        Returns:
            Integers within `range`, with the zero point subtracted.
        """
        with np.errstate(over="ignore"):  # Overflowed values are clipped below.
            steps = np.rint(real.astype(np.float32) / np.float32(self.scale)).astype(np.float64)
        return np.clip(steps, *self.range).astype(np.int16)

    def to_real(self, ints: NDArray[np.integer]) -> NDArray[np.float32]:
        """Dequantises integers whose zero point is already subtracted."""
        return ints.astype(np.float32) * np.float32(self.scale)


def grid_of(dtype: np.dtype[np.generic], scale: NDArray[np.generic], zero: int, where: str) -> Grid:
    """Validates and returns the quantisation parameters of an ONNX activation.

    Raises:
        ProofError: MX1702 for an unsupported dtype or a per-channel scale, MX1703 for a
            non-positive scale, or MX1704 if the values do not fit in int16.
    """
    if scale.size != 1:
        raise ProofError(
            f"{where}: activation has {scale.size} scales, expected 1",
            code="MX1702",
            hint="quantise activations per tensor; weights may be per channel",
        )
    if dtype.name not in ("int8", "uint8", "int16", "uint16"):
        raise ProofError(
            f"{where}: unsupported quantised type {dtype}", code="MX1702", hint="use int8 or int16"
        )
    value = float(scale.reshape(())[()])
    if not value > 0:
        raise ProofError(f"{where}: scale {value} is not positive", code="MX1703")
    # The output of a dead layer can have any tiny scale.
    if not float(np.finfo(np.float32).smallest_subnormal) <= value <= GRID_MAX:
        raise ProofError(f"{where}: scale {value:.3g} is out of range", code="MX1704")
    limits = np.iinfo(dtype.name)
    grid = Grid(value, zero, int(limits.min), int(limits.max))
    lo, hi = grid.range
    if lo < VALUE_MIN or hi > VALUE_MAX:
        raise ProofError(
            f"{where}: range {lo} to {hi} exceeds int16 after subtracting the zero point",
            code="MX1704",
            hint="use int8, or int16 with zero point 0",
        )
    return grid


@dataclass(frozen=True, slots=True)
class FakeQuantise:
    """Rounds and saturates real values, like QuantizeLinear followed by DequantizeLinear."""

    grid: Grid


@dataclass(frozen=True, slots=True)
class Clamp:
    """Clamps values to a range, like ONNX Clip. Relu is `Clamp(0, inf)`."""

    lo: float
    hi: float


@dataclass(frozen=True, slots=True)
class SmoothActivation:
    """A smooth activation function, identified by its name in `CURVES`."""

    name: str


type ElementwiseFn = FakeQuantise | Clamp | SmoothActivation

_erf = np.frompyfunc(math.erf, 1, 1)


def sigmoid(x: Floats) -> Floats:
    """1 / (1 + e^-x), without overflow."""
    return 0.5 * (1.0 + np.tanh(0.5 * x))


def gelu(x: Floats) -> Floats:
    """Computes exact GELU, x · Φ(x) (ONNX opset 20, `approximate="none"`)."""
    normal = np.asarray(_erf(x / math.sqrt(2.0)), np.float64)
    return 0.5 * x * (1.0 + normal)


def gelu_tanh(x: Floats) -> Floats:
    """The tanh approximation of Gelu (ONNX opset 20, approximate "tanh")."""
    return 0.5 * x * (1.0 + np.tanh(math.sqrt(2.0 / math.pi) * (x + 0.044715 * x**3)))


CURVES: Final = {"Sigmoid": sigmoid, "Tanh": np.tanh, "Gelu": gelu, "Gelu(tanh)": gelu_tanh}


def apply(fn: ElementwiseFn, real: Floats) -> Floats:
    if isinstance(fn, FakeQuantise):
        return fn.grid.to_ints(real).astype(np.float64) * fn.grid.scale
    if isinstance(fn, Clamp):
        return np.clip(real, fn.lo, fn.hi)
    return CURVES[fn.name](real)


def apply_all(fns: Sequence[ElementwiseFn], real: Floats) -> Floats:
    for fn in fns:
        real = apply(fn, real)
    return real


def table_values(
    fns: Sequence[ElementwiseFn], step: float, q: NDArray[np.int64]
) -> NDArray[np.int16]:
    """Evaluates a function chain at `q · step`. The last function must be a `FakeQuantise`.

    If the chain starts with a `FakeQuantise` whose scale equals `step`, optionally after clamps,
    the inputs are already multiples of that scale, so the first rounding has no effect.
    """
    last = fns[-1]
    assert isinstance(last, FakeQuantise), "BUG: function chain does not end with quantisation"
    real = apply_all(fns[:-1], q.astype(np.float64) * step)
    return last.grid.to_ints(real)


def leading_scale(fns: Sequence[ElementwiseFn]) -> float | None:
    """Returns the scale of the first `FakeQuantise` in `fns`.

    Returns None if there is none, or if a `SmoothActivation` precedes it.

    Clamping commutes with rounding to a grid, so leading clamps are ignored.
    """
    for fn in fns:
        if isinstance(fn, FakeQuantise):
            return fn.grid.scale
        if isinstance(fn, SmoothActivation):
            return None
    return None


def multipliers(
    ratios: Sequence[float], bounds: Sequence[int], *, bits: int = MULTIPLIER_BITS
) -> tuple[tuple[int, ...], int]:
    """Approximates real ratios with fixed-point multipliers and a shared shift.

    Every 8 bits of shift cost one more lookup, so this picks the smallest shift that gives `bits`
    bits of precision to the multiplier of every live (not always zero) channel. Products always
    stay below 2^62.

    Args:
        ratios: Positive real multiplier of each channel.
        bounds: Largest |acc| of each channel; 0 marks a dead (always zero) channel.

    Returns:
        One multiplier per ratio, and the shift.

    Raises:
        ProofError: MX1704 if no shift gives every live channel a multiplier of at least 2.
    """
    assert len(ratios) == len(bounds)
    if not all(b == 0 or (r > 0 and math.isfinite(r)) for r, b in zip(ratios, bounds, strict=True)):
        raise ProofError("the input, weight and output scales differ too much", code="MX1704")
    live = [(r, b) for r, b in zip(ratios, bounds, strict=True) if b > 0] or [(ratios[0], 0)]
    fits: list[int] = []
    for shift in SHIFTS:
        values = [_nearest(ratio, shift) for ratio, _ in live]
        half = 1 << (shift - 1)
        reach = max(m * b for m, (_, b) in zip(values, live, strict=True)) + half
        if max(values) > MULTIPLIER_MAX or reach >= 1 << 62:
            break
        fits.append(shift)
        if min(values) >= 1 << bits:
            break
    if not fits or min(_nearest(ratio, fits[-1]) for ratio, _ in live) < 2:
        low, high = min(r for r, _ in live), max(r for r, _ in live)
        raise ProofError(
            f"scale ratios from {low:.3g} to {high:.3g} cannot be represented by a multiplier and "
            "shift",
            code="MX1704",
        )
    shift = fits[-1]
    return tuple(
        max(1, _nearest(r, shift)) if b > 0 else 1 for r, b in zip(ratios, bounds, strict=True)
    ), shift


def _nearest(ratio: float, shift: int) -> int:
    return round(math.ldexp(ratio, shift))
