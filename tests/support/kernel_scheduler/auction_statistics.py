"""A chi-square test of winners and prices against the reference auction."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import Final

from maxwell.market.reference import LEVELS_PER_OCTAVE, PPM, Auction, grid_level

SIGNIFICANCE: Final = 1e-6
PRICE_BINS: Final = 6
EXPECTED_COUNT_MIN: Final = 20
PRICE_STRIDE: Final = 3
"""Losers keep their timers, so a price is correlated with the next decision. Using every decision
makes small p-values several times too frequent, even for the reference auction."""


def reference_auction(
    bids_ppm: Mapping[int, int], qualities_ppm: Mapping[int, int] | None = None, **options
) -> Auction:
    """Returns a reference auction in which all the given accounts compete."""
    auction = Auction(**options)
    for account, bid_ppm in bids_ppm.items():
        auction.enter(account)
        auction.set_quality(account, (qualities_ppm or {}).get(account, PPM))
        auction.bid(account, bid_ppm)
        auction.wake(account)
    return auction


def win_probability(auction: Auction, account: int, price_ppm: float = math.inf) -> float:
    """Returns the probability that an account wins a slice and pays at most `price_ppm`.

    The price is the lowest winning bid, so this is the chance of winning with that bid.
    """
    bidder = auction.bidders[account]
    others = sum(x.rate for x in auction.bidders.values() if x is not bidder)
    grid_bid = 2 ** (grid_level(bidder.bid_ppm) / LEVELS_PER_OCTAVE)
    rate = bidder.rate * min(1, price_ppm / grid_bid) ** (1 / auction.temperature)
    return rate / (rate + others)


def p_values(auction: Auction, outcomes: Sequence[tuple[int, float]]) -> tuple[float, float]:
    """Tests (winner, price) pairs. Returns the p-values of the wins, and of wins and prices."""
    wins = Counter(winner for winner, _ in outcomes)
    expected = {x: len(outcomes) * win_probability(auction, x) for x in auction.bidders}
    return _p_value(wins, expected), _price_p_value(auction, outcomes[::PRICE_STRIDE])


def _price_p_value(auction: Auction, outcomes: Sequence[tuple[int, float]]) -> float:
    total = len(outcomes)
    expected_wins = {x: total * win_probability(auction, x) for x in auction.bidders}
    limits: dict[int, list[float]] = {}
    expected: dict[object, float] = {}
    for account, bidder in auction.bidders.items():
        step = (bidder.bid_ppm - bidder.floor_ppm) / PRICE_BINS
        limits[account], cumulative = [], [0.0]
        for limit in (bidder.floor_ppm + step * index for index in range(PRICE_BINS)):
            count = total * win_probability(auction, account, limit)
            if min(count - cumulative[-1], expected_wins[account] - count) >= EXPECTED_COUNT_MIN:
                limits[account].append(limit)
                cumulative.append(count)
        for index, (low, high) in enumerate(pairwise([*cumulative, expected_wins[account]])):
            expected[account, index] = high - low
    binned = Counter((winner, bisect_left(limits[winner], price)) for winner, price in outcomes)
    return _p_value(binned, expected)


def _p_value(observed: Counter, expected: Mapping) -> float:
    statistic = sum((observed[key] - count) ** 2 / count for key, count in expected.items())
    return chi_square_tail(statistic, len(expected) - 1)


def chi_square_tail(statistic: float, degrees: int) -> float:
    """Returns P(X > statistic), by the recurrence of the upper incomplete gamma function."""
    x = max(statistic / 2, 1e-300)
    shape, tail = (0.5, math.erfc(math.sqrt(x))) if degrees % 2 else (1.0, math.exp(-x))
    while shape < degrees / 2:
        tail += math.exp(shape * math.log(x) - x - math.lgamma(shape + 1))
        shape += 1
    return tail
