"""Fixed-point information arithmetic: logarithms and probabilities in units of 2^-32.

The kernel scores streams as it delivers them (`crates/kernel/src/predictions`). This module mirrors
that arithmetic for predicates, which the parent process resolves, and for verifying a run from its
events without the kernel. See docs/design/information.md.
"""

from __future__ import annotations

from decimal import ROUND_FLOOR, Context, Decimal
from functools import lru_cache
from typing import TYPE_CHECKING, Final

from maxwell.util.fixed_point import FRACTION_BITS, ONE

if TYPE_CHECKING:
    from fractions import Fraction

PROBABILITY_MIN: Final = 1 << 16
"""The minimum probability, 2^-16."""
SYMBOL_BITS_MAX: Final = 16
"""Maximum number of bits gained or lost on one outcome."""

_MANTISSA_BITS: Final = 63
_LOGARITHMS: Final = Context(prec=40, rounding=ROUND_FLOOR)


@lru_cache(maxsize=1 << 16)
def log2_q32(number: int) -> int:
    """Returns log2 of a number from 1 to 2^32 - 1 in units of 2^-32, rounded down.

    Each squaring of the mantissa yields one binary digit. The result never exceeds the true
    logarithm and is less than 2^-32 + 2^-61 below it; powers of two are exact. The kernel uses the
    same operations and integer widths, so the results are identical.

    >>> log2_q32(1 << 20) == 20 << 32, log2_q32(3)
    (True, 6807362105)
    """
    assert 1 <= number < ONE, number
    exponent = number.bit_length() - 1
    return exponent << FRACTION_BITS | _mantissa_log2_q32(number << (_MANTISSA_BITS - exponent))


def ratio_bits_q32(old: Fraction, new: Fraction) -> int:
    """Returns |log2(new / old)| for positive numbers, in units of 2^-32 bit.

    The result is the difference of two monotonic, rounded logarithms. The steps of an increasing or
    decreasing sequence therefore add up exactly to the result for its first and last number.

    >>> from fractions import Fraction
    >>> ratio_bits_q32(Fraction("0.8"), Fraction("0.1")) == 3 * ONE
    True
    """
    return abs(_rational_log2_q32(new) - _rational_log2_q32(old))


def _rational_log2_q32(number: Fraction) -> int:
    assert number > 0, f"BUG: logarithm of {number}"
    # Scale until the quotient is longer than a mantissa, then drop the excess bits.
    shift = _MANTISSA_BITS + 1 + number.denominator.bit_length()
    scaled = (number.numerator << shift) // number.denominator
    exponent = scaled.bit_length() - 1
    return (exponent - shift) * ONE + _mantissa_log2_q32(scaled >> (exponent - _MANTISSA_BITS))


def _mantissa_log2_q32(mantissa: int) -> int:
    """Returns log2 of a number in [1, 2) that has 63 fractional bits."""
    fraction = 0
    for _ in range(FRACTION_BITS):
        square = mantissa * mantissa >> _MANTISSA_BITS
        digit = square >> (_MANTISSA_BITS + 1)
        mantissa = square >> digit
        fraction = fraction << 1 | digit
    return fraction


def bits_q32(own: int, public: int) -> int:
    """Returns a prediction's score, log2(own / public), in units of 2^-32 bit.

    `own` is the probability that the process gave the actual outcome; `public` is the baseline's.
    """
    return log2_q32(own) - log2_q32(public)


def gain_credits(kappa: int, bits: int) -> int:
    """Returns the reward at `kappa` credits per bit, rounded down; 0 if `bits` is negative.

    >>> gain_credits(20, ONE // 2), gain_credits(20, -ONE)
    (10, 0)
    """
    return kappa * bits // ONE if bits > 0 else 0


def loss_credits(kappa: int, bits: int) -> int:
    """Returns the loss at `kappa` credits per bit, rounded up; 0 if `bits` is positive.

    >>> loss_credits(20, -1), loss_credits(20, -ONE)
    (1, 20)
    """
    return -(kappa * bits // ONE) if bits < 0 else 0


def stake_credits(kappa: int) -> int:
    """Returns the collateral for one prediction: its maximum loss at `kappa` credits per bit."""
    return SYMBOL_BITS_MAX * kappa


def clip(probability: int) -> int:
    """Clamps a probability, given in units of 2^-32, to [2^-16, 1 - 2^-16].

    >>> clip(0), clip(ONE) == ONE - PROBABILITY_MIN
    (65536, True)
    """
    return max(PROBABILITY_MIN, min(ONE - PROBABILITY_MIN, probability))


def prime_prior(number: int) -> int:
    """Returns the prior probability that n is prime: 1 / ln n, clamped and rounded down.

    This is the density of primes near n (prime number theorem). It is computed with 40 decimal
    digits so that the result is platform-independent.

    >>> prime_prior(1_000_003) / ONE
    0.0723822...
    """
    if number < 3:
        return clip(ONE if number == 2 else 0)
    inverse = _LOGARITHMS.divide(Decimal(ONE), _LOGARITHMS.ln(Decimal(number)))
    return clip(int(inverse))


class BaselineModel:
    """An adaptive order-0 model: the baseline that stream predictions are scored against.

    After N symbols from an alphabet of size n, symbol s has probability `2^16 + (2^32 - n 2^16) (2
    count(s) + 1) // (2 N + n)`. This is the Krichevsky-Trofimov estimator (1981), mixed with the
    uniform distribution so that no probability is below 2^-16. Clipping instead would need a pass
    over all symbols.

    Args:
        outcomes: alphabet size, 2 to 256.
    """

    def __init__(self, outcomes: int) -> None:
        self._counts = [0] * outcomes
        self._total = 0

    def probability(self, outcome: int) -> int:
        """Returns the probability of an outcome in units of 2^-32."""
        outcomes = len(self._counts)
        room = ONE - outcomes * PROBABILITY_MIN
        return PROBABILITY_MIN + room * (2 * self._counts[outcome] + 1) // (
            2 * self._total + outcomes
        )

    def observe(self, outcome: int) -> None:
        self._counts[outcome] += 1
        self._total += 1
