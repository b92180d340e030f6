"""Fixed-point format with 32 fractional bits (Q32) for probabilities and information scores."""

from __future__ import annotations

from typing import Final

FRACTION_BITS: Final = 32
ONE: Final = 1 << FRACTION_BITS
"""The fixed-point value 1: a probability of one, or one bit."""
