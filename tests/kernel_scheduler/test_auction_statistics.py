"""Checks that the chi-square test accepts the reference auction and rejects other rules."""

import random

import pytest

from support.kernel_scheduler.auction_statistics import (
    SIGNIFICANCE,
    chi_square_tail,
    p_values,
    reference_auction,
)

pytestmark = pytest.mark.slow

BIDS_PPM = {1: 2_000_000, 2: 3_000_000, 3: 4_000_000}


def simulate(bids_ppm=BIDS_PPM, qualities_ppm=None, **options):
    generator = random.Random(1)
    auction = reference_auction(
        bids_ppm, qualities_ppm, draw=lambda *_: generator.expovariate(1), **options
    )
    return [(x.winner, x.price_ppm) for _ in range(30_000) for x in auction.decide()]


@pytest.mark.parametrize(
    ("statistic", "degrees", "tail"),
    [(3.841, 1, 0.05), (13.816, 2, 0.001), (15.086, 5, 0.01), (45.315, 20, 0.001)],
)
def test_tail_matches_published_critical_values(statistic, degrees, tail):
    assert chi_square_tail(statistic, degrees) == pytest.approx(tail, rel=1e-3)


@pytest.mark.parametrize("qualities_ppm", [None, {1: 2_000_000}], ids=["plain", "quality"])
def test_accepts_the_reference_auction(qualities_ppm):
    outcomes = simulate(qualities_ppm=qualities_ppm)
    assert min(p_values(reference_auction(BIDS_PPM, qualities_ppm), outcomes)) > 0.001


def test_rejects_wins_of_a_bid_that_is_a_tenth_higher():
    outcomes = simulate(BIDS_PPM | {2: 3_300_000})
    assert p_values(reference_auction(BIDS_PPM), outcomes)[0] < SIGNIFICANCE


def test_rejects_prices_that_are_three_per_cent_higher():
    outcomes = [(winner, price * 1.03) for winner, price in simulate()]
    wins, prices = p_values(reference_auction(BIDS_PPM), outcomes)
    assert prices < SIGNIFICANCE < wins
