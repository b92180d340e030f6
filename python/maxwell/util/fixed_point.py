"""The Q32 fixed-point format of probabilities and information scores."""

from __future__ import annotations

from typing import Final

FRACTION_BITS: Final = 32
ONE: Final = 1 << FRACTION_BITS
"""The fixed-point value 1: a probability of one, or one bit."""
