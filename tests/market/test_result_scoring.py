"""Tests result scoring for every resolver: guesses, failures and duplicates gain no bits.

The guessing test sums likelihood ratios over all outcomes of eight attempts, in exact fractions.
"""

from __future__ import annotations

from fractions import Fraction
from itertools import product
from math import log2, prod
from typing import Any

import pytest

from maxwell.errors import ConfigError
from maxwell.market.fixed_point_math import PROBABILITY_MIN, log2_q32
from maxwell.market.python_resolver import CallableResolver
from maxwell.market.resolver_factory import build_resolver
from maxwell.market.resolver_interface import Resolver
from maxwell.market.result_scoring import (
    MISSES_MAX,
    REPORTED_BITS_MAX,
    ResultScore,
    SuccessRates,
    reported_bits_q32,
)
from maxwell.util.fixed_point import ONE
from maxwell.util.primes import is_prime


def make_resolver(kind: str, **options: Any) -> Resolver:
    return build_resolver(kind, options, what="r")


def score_bits(resolver: Resolver, line: str, process: int = 1) -> float | None:
    """Returns an accepted line's score in bits, or None if it has no score."""
    verdict = resolver.judge(process, line)
    assert verdict.accepted, verdict
    return None if verdict.worth is None else verdict.worth.bits_q32 / ONE


def test_perfect_success_approaches_base_rate_surprisal() -> None:
    records = SuccessRates()
    bits = [records.record_success("able", ONE // 16).bits_q32 / ONE for _ in range(500)]
    assert bits[0] == 3  # no history yet: 1/2 against a base rate of 1/16
    assert bits[:40] == sorted(bits[:40])
    assert 3.9 < min(bits[100:]) < max(bits) < 4


@pytest.mark.parametrize("public", [ONE // 8, ONE // 2, ONE // 4 * 3])
def test_guessing_has_negative_expected_score(public: int) -> None:
    """A guesser's likelihood ratio has mean 1, so its expected log score is negative."""
    mean, bits = Fraction(0), 0.0
    for outcomes in product((True, False), repeat=8):
        records, chance, pairs = SuccessRates(), Fraction(1), list[tuple[int, int]]()
        for passed in outcomes:
            chance *= Fraction(public if passed else ONE - public, ONE)
            if passed:
                found = records.record_success("guesser", public)
                pairs += zip(found.own, found.public, strict=True)
            else:
                records.record_failure("guesser", public)
        left = records.record_success("guesser", public)  # flushes the pending failures
        pairs += zip(left.own[:-1], left.public[:-1], strict=True)
        odds = prod(Fraction(own, common) for own, common in pairs)
        mean += chance * odds
        bits += float(chance) * log2(odds)
    assert mean == 1
    assert bits < 0


def test_reliable_failure_scores_nothing() -> None:
    records = SuccessRates()
    for _ in range(10 * MISSES_MAX):
        records.record_failure("junk", ONE // 100)
    found = records.record_success("junk", ONE // 100)
    assert found.bits_q32 <= 0
    assert len(found.own) <= MISSES_MAX + 1
    # the process can score again
    assert records.record_success("junk", PROBABILITY_MIN).bits_q32 > 0


def test_history_is_transferred_on_restart_and_dropped_on_exit() -> None:
    records = SuccessRates()
    for _ in range(50):
        records.record_success(1, ONE // 4)
    records.transfer(1, 2)
    assert records.record_success(2, ONE // 4).bits_q32 / ONE > 1.9
    records.forget(2)
    assert records.record_success(2, ONE // 4).bits_q32 == ONE


def test_prime_is_scored_against_prime_density() -> None:
    primes = make_resolver("prime", **{"from": 1_000_000, "to": 1_001_000})
    found = [n for n in range(1_000_000, 1_001_001) if is_prime(n)]
    able = [score_bits(primes, str(n)) or 0 for n in found]
    surprise = -log2(len(found) / 1_001)
    assert abs(able[-1] - surprise) < 0.1
    # A process that submits every number in the range passes only at the base rate.
    primes = make_resolver("prime", **{"from": 1_000_000, "to": 1_001_000})
    verdicts = [primes.judge("guesser", str(n)) for n in range(1_000_000, 1_001_001)]
    guessed = sum(v.worth.bits_q32 for v in verdicts if v.worth) / ONE
    assert guessed < 1


def test_improvement_is_scored_against_earlier_values() -> None:
    best = make_resolver("regex", pattern=r"n=(\d+)", direction="down")
    assert score_bits(best, "n=100") is None
    first = score_bits(best, "n=90")
    assert first == 0  # the second of two numbers is lower with probability 1/2
    bits = [score_bits(best, f"n={89 - i}") or 0 for i in range(60)]
    assert bits == sorted(bits)
    assert bits[-1] > 5.8  # close to log2(62)
    # A second process that only matches the overall best is paid but scores no bits.
    assert score_bits(best, "n=100", process=2) is None
    assert score_bits(best, "n=30", process=2) is None
    assert (score_bits(best, "n=29", process=2) or 0) > 0


def test_function_can_return_score_in_bits() -> None:
    resolver = CallableResolver(lambda line: float(line))
    assert score_bits(resolver, "2.5") == 2.5
    assert resolver.judge(1, "2.5").why == "paid already"
    assert resolver.judge(1, "0").why == "refused by the function"
    for line in ("nan", "inf", "-1", str(REPORTED_BITS_MAX + 1)):
        assert resolver.judge(1, line).why.startswith("the function returned float")
    assert reported_bits_q32(Fraction(1, 3)) == ONE // 3


def test_true_without_base_rate_is_accepted_unscored() -> None:
    assert score_bits(CallableResolver(lambda line: line == "x"), "x") is None


def test_verdict_is_scored_against_base_rate() -> None:
    resolver = make_resolver("python:operator:truth", base_rate=0.125)
    assert score_bits(resolver, "a") == 2
    assert resolver.judge(1, "").accepted is False
    after_a_miss = resolver.judge(1, "b").worth
    assert after_a_miss is not None
    assert len(after_a_miss.own) == 2
    odds = (3 * ONE // 4, 3 * ONE // 6)  # estimates after passing 1 of 1, then 1 of 2
    expected = log2_q32(ONE - odds[0]) - log2_q32(ONE - ONE // 8) + log2_q32(odds[1])
    assert after_a_miss.bits_q32 == expected - log2_q32(ONE // 8)


def test_each_task_is_paid_once() -> None:
    resolver = make_resolver("python:operator:truth", once_a_task=True)
    assert resolver.judge(1, "7 x+1").accepted
    assert resolver.judge(2, "7 1+x").why == "paid already"
    assert resolver.judge(2, "8 1+x").accepted


@pytest.mark.parametrize(
    "options", [{"base_rate": 0}, {"base_rate": 1}, {"base_rate": "x"}, {"once_a_task": 1}]
)
def test_invalid_options_are_rejected(options: dict[str, Any]) -> None:
    with pytest.raises(ConfigError) as caught:
        make_resolver("python:operator:truth", **options)
    assert caught.value.code == "MX1012"


def test_score_includes_its_probabilities() -> None:
    found = SuccessRates().record_success("x", ONE // 4)
    assert found == ResultScore(bits_q32=ONE, own=(ONE // 2,), public=(ONE // 4,))
