"""Tests the error bounds of the fixed-point information arithmetic.

The oracles are independent of the implementation: 60-digit decimal logarithms, exact fractions for
probabilities, and a direct count for the density of primes.
"""

from __future__ import annotations

from collections import Counter
from decimal import Decimal, localcontext
from fractions import Fraction

from hypothesis import example, given
from hypothesis import strategies as st

from maxwell.market.fixed_point_math import (
    PROBABILITY_MIN,
    BaselineModel,
    bits_q32,
    clip,
    gain_credits,
    log2_q32,
    loss_credits,
    prime_prior,
    stake_credits,
)
from maxwell.util.fixed_point import ONE
from maxwell.util.primes import is_prime

probabilities = st.integers(PROBABILITY_MIN, ONE - PROBABILITY_MIN)


def exact_log2(number: int) -> Decimal:
    with localcontext() as context:
        context.prec = 60
        return Decimal(number).ln() / Decimal(2).ln()


@given(st.integers(1, ONE - 1))
@example(1)
@example(3)
@example(ONE - 1)
def test_log2_is_within_error_bound(number: int) -> None:
    with localcontext() as context:
        context.prec = 60
        error = exact_log2(number) - Decimal(log2_q32(number)) / ONE
        bound = Decimal(1) / ONE + Decimal(1) / 2**61
        # The oracle is accurate to 1e-57.
        assert Decimal("-1e-50") < error < bound


@given(own=probabilities, public=probabilities, kappa=st.integers(1, 10**9))
def test_loss_never_exceeds_stake(own: int, public: int, kappa: int) -> None:
    bits = bits_q32(own, public)
    assert abs(bits) < 16 * ONE
    assert loss_credits(kappa, bits) <= stake_credits(kappa)
    assert gain_credits(kappa, bits) * loss_credits(kappa, bits) == 0
    assert gain_credits(kappa, bits) - loss_credits(kappa, bits) <= kappa * Fraction(bits, ONE)


@given(st.lists(st.binary(min_size=1, max_size=4), max_size=60), st.sampled_from([2, 4, 256]))
def test_baseline_matches_mixed_kt_estimator(parts: list[bytes], outcomes: int) -> None:
    belief, seen = BaselineModel(outcomes), Counter[int]()
    for symbol in b"".join(parts):
        outcome = symbol % outcomes
        total = sum(seen.values())
        estimate = Fraction(2 * seen[outcome] + 1, 2 * total + outcomes)
        floor = Fraction(1, 1 << 16)
        exact = floor + (1 - outcomes * floor) * estimate
        assert 0 <= exact * ONE - belief.probability(outcome) < 1
        belief.observe(outcome)
        seen[outcome] += 1
    assert sum(belief.probability(outcome) for outcome in range(outcomes)) <= ONE


def test_prime_prior_matches_prime_density() -> None:
    """The prior predicts the number of primes among 20,000 integers to within 5%."""
    numbers = range(1_000_000, 1_020_000)
    expected = sum(prime_prior(n) for n in numbers) / ONE
    found = sum(is_prime(n) for n in numbers)
    assert abs(expected - found) < 0.05 * found
    assert prime_prior(2) == ONE - PROBABILITY_MIN
    assert prime_prior(10**24) == int(Decimal(ONE) / Decimal(10**24).ln())


@given(st.integers(-5, ONE + 5))
def test_clip_bounds_probability_and_complement(probability: int) -> None:
    clipped = clip(probability)
    assert PROBABILITY_MIN <= clipped <= ONE - PROBABILITY_MIN
    assert PROBABILITY_MIN <= ONE - clipped <= ONE - PROBABILITY_MIN
