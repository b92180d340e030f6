"""Computes RoPE frequencies in decimal arithmetic, which is identical on every machine."""

from __future__ import annotations

from decimal import ROUND_HALF_EVEN, Context, Decimal, localcontext
from typing import Final, NamedTuple

_FRACTION_BITS: Final = 48
_TWO_PI: Final = Decimal("6.283185307179586476925286766559005768394")


class Llama3Scaling(NamedTuple):
    """Llama 3's rule: slow down long wavelengths, keep short ones and interpolate between them."""

    low_frequency_factor: float
    high_frequency_factor: float
    original_context_length: int


def rope_frequencies(
    head_size: int, theta: float, factor: float = 1.0, llama3: Llama3Scaling | None = None
) -> tuple[int, ...]:
    """Returns each channel pair's angle per position, in 2^-48 radians.

    `factor` divides all frequencies, or only those that `llama3` selects.
    """
    frequencies: list[int] = []
    with localcontext(Context(prec=40, rounding=ROUND_HALF_EVEN, Emin=-999, Emax=999, traps=[])):
        for pair in range(head_size // 2):
            frequency = (Decimal(theta).ln() * (-2 * pair) / head_size).exp()
            kept = Decimal(0) if llama3 is None else _unscaled_fraction(frequency, llama3)
            frequency *= kept + (1 - kept) / Decimal(factor)
            frequencies.append(int((frequency * (1 << _FRACTION_BITS)).to_integral_value()))
    return tuple(frequencies)


def _unscaled_fraction(frequency: Decimal, scaling: Llama3Scaling) -> Decimal:
    turns = scaling.original_context_length * frequency / _TWO_PI
    low, high = Decimal(scaling.low_frequency_factor), Decimal(scaling.high_frequency_factor)
    if turns <= low:
        return Decimal(0)
    return Decimal(1) if turns >= high else (turns - low) / (high - low)
