"""Tests the reference auction's distribution, incentives and agreement with the kernel.

``maxwell.market.reference`` is checked on its own and against ``vectors/auction.json``, which the
Rust auction generates. The grid and draws use exact integer arithmetic. Distribution tests use
fixed seeds and a tolerance of five standard errors. Incentive tests use counterfactual bids.
"""

from __future__ import annotations

import copy
import json
import math
import re
from pathlib import Path
from typing import TypedDict, cast

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from maxwell.market import reference
from maxwell.market.reference import PPM, Auction, Decision, grid_level, grid_ppm, seeded_draw
from support.siphash import cell_key, siphash

ROOT = Path(__file__).parents[2]
VECTORS = ROOT / "vectors" / "auction.json"
GRID = ROOT / "crates" / "market" / "src" / "bid_levels.rs"


def set_prices(
    auction: Auction, *, reserve_ppm: int | None = None, rho_ppm: int | None = None
) -> None:
    """Sets the reserve price and clearing price (rho), and recomputes all effective bids."""
    auction.reserve_ppm = auction.reserve_ppm if reserve_ppm is None else reserve_ppm
    auction.rho_ppm = auction.rho_ppm if rho_ppm is None else rho_ppm
    for account in auction.bidders:
        auction.settle(account)


class Scenario(TypedDict):
    temperature_log2: int
    reserve_ppm: int
    seed: str
    cell: int
    draws: list[list[str]]
    events: list[list[object]]


def scenarios() -> list[Scenario]:
    return cast("list[Scenario]", json.loads(VECTORS.read_text())["scenarios"])


def race(bids: list[int], *, temperature: float = 0.25, seed: int = 1) -> Auction:
    auction = Auction(temperature=temperature, draw=seeded_draw(seed))
    for account, bid in enumerate(bids):
        auction.enter(account)
        auction.bid(account, bid)
        auction.wake(account)
    return auction


def shares(auction: Auction) -> dict[int, float]:
    rates = {b.account: b.rate for b in auction.bidders.values() if b.racing}
    total = sum(rates.values())
    return {account: rate / total for account, rate in rates.items()}


# The bid grid.


@given(st.integers(1, 1 << 62))
def test_grid_rounds_down_exactly(ppm: int) -> None:
    level = grid_level(ppm)
    assert 1 << level <= ppm**64 < 1 << (level + 1)
    bid = grid_ppm(level)
    assert bid <= ppm
    assert bid**64 >= 1 << level > (bid - 1) ** 64


def test_kernel_grid_is_exact() -> None:
    """The table in ``bid_levels.rs`` is ceil(2**(63 + i/64)), by integer arithmetic."""
    table = GRID.read_text().split("static STEP")[1].split("];")[0]
    steps = [int(word.replace("_", ""), 16) for word in re.findall(r"0x([0-9A-F_]+)", table)]
    assert len(steps) == 64
    for i, step in enumerate(steps):
        assert (step - 1) ** 64 < 1 << (64 * 63 + i) <= step**64


# Agreement with the Rust auction.


@pytest.mark.parametrize("scenario", scenarios(), ids=lambda s: f"T=2^-{s['temperature_log2']}")
def test_agrees_with_the_kernel(scenario: Scenario) -> None:
    """Given the same draws, every winner is the same, and every price within rounding."""
    draws = [[int(e) / 2**57 for e in of_account] for of_account in scenario["draws"]]
    auction = Auction(
        temperature=2.0 ** -scenario["temperature_log2"],
        reserve_ppm=scenario["reserve_ppm"],
        draw=lambda account, wins: draws[account][wins],
    )
    away: dict[int, tuple[float, int]] = {}
    above_floor = 0
    for event in scenario["events"]:
        name, *rest = event
        arguments = cast("list[int]", rest)
        match name:
            case "enter":
                auction.enter(arguments[0], away.pop(arguments[0], None))
            case "leave":
                e, wins = away[arguments[0]] = auction.leave(arguments[0])
                assert wins == arguments[2]
                assert e == pytest.approx(int(arguments[1]) / 2**57, rel=1e-9, abs=1e-12)
            case "bid":
                assert auction.bid(arguments[0], arguments[1]) == arguments[2]
            case "sleep":
                auction.sleep(arguments[0])
            case "wake":
                auction.wake(arguments[0])
            case "quality":
                auction.set_quality(arguments[0], arguments[1])
            case "reserve":
                set_prices(auction, reserve_ppm=arguments[0])
            case "rho":
                set_prices(auction, rho_ppm=arguments[0])
            case "decide":
                slots, expected = cast("tuple[int, list[list[int | None]]]", tuple(rest))
                got = auction.decide(slots)
                assert [decision.winner for decision in got] == [line[0] for line in expected]
                for decision, line in zip(got, expected, strict=True):
                    _, price, bid, floor, runner_up = line
                    assert (decision.bid_ppm, decision.floor_ppm) == (bid, floor)
                    assert decision.runner_up == runner_up
                    assert decision.price_ppm == pytest.approx(price, rel=1e-8, abs=1.5)
                    above_floor += decision.price_ppm > decision.floor_ppm
            case _:
                pytest.fail(f"unknown event {name}")
    assert above_floor > 100


@pytest.mark.parametrize("scenario", scenarios(), ids=lambda s: f"T=2^-{s['temperature_log2']}")
def test_draws_can_be_audited(scenario: Scenario) -> None:
    """Every random draw can be recomputed from the seed."""
    key = cell_key(bytes.fromhex(scenario["seed"]), scenario["cell"])
    for account, draws in enumerate(scenario["draws"]):
        for wins, draw in enumerate(draws):
            message = account.to_bytes(8, "little") + wins.to_bytes(8, "little")
            word = int.from_bytes(siphash(key, message, (1, 3), wide=False), "little")
            expected = -math.log((word | 1) / 2**64)
            assert int(draw) / 2**57 == pytest.approx(expected, rel=1e-9, abs=2**-42)


# The distribution of winners.


def test_winners_follow_softmax_under_random_changes() -> None:
    """Winners follow the current softmax while bids, sleep, quality and membership change."""
    auction = race([1_200_000 + 300_000 * i for i in range(6)], temperature=0.5, seed=3)
    sums, variances = [0.0] * 6, [0.0] * 6
    random = reference.random.Random(4)
    for _ in range(12_000):
        account = random.randrange(6)
        match random.randrange(6):
            case 0 if account:
                auction.sleep(account)
            case 1 | 2:
                auction.wake(account)
            case 3:
                auction.set_quality(account, random.choice([PPM // 2, PPM, 2 * PPM]))
            case 4:
                before = copy.copy(auction.bidders[account])
                auction.enter(account, auction.leave(account))
                auction.bid(account, before.submitted_ppm)
                if before.awake:
                    auction.wake(account)
            case _:
                auction.bid(account, random.randrange(1_000_000, 4_000_000))
        expected = shares(auction)
        [decision] = auction.decide()
        for account, share in expected.items():
            sums[account] += (account == decision.winner) - share
            variances[account] += share * (1.0 - share)
    for total, variance in zip(sums, variances, strict=True):
        assert abs(total) < 5.0 * math.sqrt(variance)


def test_a_naive_gumbel_race_would_fail() -> None:
    """Reusing Gumbel scores instead of residual clocks produces long winning streaks."""

    class NaiveGumbel(Auction):
        def decide(self, slots: int = 1) -> list[Decision]:
            kept = {b.account: b.e for b in self.bidders.values()}
            decisions = super().decide(slots)
            for decision in decisions:
                kept.pop(decision.winner)
            for account, e in kept.items():
                self.bidders[account].e = e  # keeps the score instead of the residual clock
            return decisions

    def runs(auction: Auction) -> int:
        longest = run = 0
        last = -1
        for _ in range(4_000):
            [decision] = auction.decide()
            run = run + 1 if decision.winner == last else 1
            last, longest = decision.winner, max(longest, run)
        return longest

    naive = NaiveGumbel(temperature=0.25, draw=seeded_draw(5))
    lawful = race([2_000_000] * 2, seed=5)
    for account in range(2):
        naive.enter(account)
        naive.bid(account, 2_000_000)
        naive.wake(account)
    assert runs(lawful) < 40 < 400 < runs(naive)


def test_lottery_and_vickrey_are_the_limits() -> None:
    bids = [1_500_000, 2_500_000, 6_000_000]
    lottery = shares(race(bids, temperature=1.0))
    total = sum(grid_ppm(grid_level(bid)) for bid in bids)
    for account, bid in enumerate(bids):
        assert lottery[account] == pytest.approx(grid_ppm(grid_level(bid)) / total, rel=1e-5)
    cold = race(bids, temperature=2.0**-8)
    second = grid_ppm(grid_level(bids[1]))
    error = 0.0
    for _ in range(200):
        [decision] = cold.decide()
        assert decision.winner == 2
        error += abs(math.log(decision.price_ppm / second)) / 200
    assert error < 0.01


# Incentives, for every realisation of the clocks.

BIDS = st.lists(st.integers(900_000, 300_000_000), min_size=2, max_size=6)


@settings(max_examples=60, deadline=None)
@given(
    bids=BIDS,
    temperature=st.sampled_from([1.0, 0.5, 0.25, 0.0625]),
    seed=st.integers(0, 10**6),
    quality=st.integers(125_000, 8_000_000),
    slots=st.integers(1, 3),
    deviation=st.lists(st.integers(0, 400_000_000), min_size=8, max_size=8),
)
def test_truthful_bidding_is_dominant(
    bids: list[int],
    temperature: float,
    seed: int,
    quality: int,
    slots: int,
    deviation: list[int],
) -> None:
    """The auction is individually rational and truthful; a winner's bid does not set its price."""
    auction = race(bids, temperature=temperature, seed=seed)
    auction.set_quality(0, quality)
    for _ in range(seed % 7):
        auction.decide()
    value = auction.bidders[0].bid_ppm or bids[0]

    def outcome(bid: int) -> Decision | None:
        trial = copy.deepcopy(auction)
        trial.bid(0, bid)
        return next((d for d in trial.decide(slots) if d.winner == 0), None)

    def utility(decision: Decision | None) -> float:
        return 0.0 if decision is None else value - decision.price_ppm

    truth = outcome(value)
    for decision in copy.deepcopy(auction).decide(slots):
        assert decision.floor_ppm <= decision.price_ppm <= decision.bid_ppm
    assert utility(truth) >= 0.0
    for bid in [*deviation, value + 1, value * 2, 256 * PPM, 10**18]:
        other = outcome(bid)
        assert utility(other) <= utility(truth) + 1e-6 * value
        if truth is not None and other is not None:
            assert other.price_ppm == pytest.approx(truth.price_ppm, rel=1e-9)
        if truth is not None and bid >= value:
            assert other is not None


# One clock per account.


def test_leaving_and_sleeping_keep_the_clock() -> None:
    auction = race([2_000_000, 3_000_000], seed=9)
    for _ in range(20):
        auction.decide()
    before = auction.bidders[0].e
    auction.bid(0, 90_000_000)
    auction.sleep(0)
    residual = auction.leave(0)
    with pytest.raises(KeyError):
        auction.bid(0, 1)
    auction.enter(0, residual)
    auction.bid(0, 2_000_000)
    auction.wake(0)
    assert auction.bidders[0].e == before
    with pytest.raises(ValueError, match="already in the auction"):
        auction.enter(0)


def test_no_winner_without_eligible_bids() -> None:
    auction = race([999_999])
    assert auction.decide() == []
    assert auction.bid(0, 1_000_000) == 1_000_000
    [decision] = auction.decide()
    assert (decision.price_ppm, decision.runner_up) == (1_000_000, None)
    set_prices(auction, rho_ppm=2_000_000)
    assert auction.decide() == []
