"""A reference implementation of the CPU time slice auction, in plain Python.

This module documents the algorithm in ``crates/market`` and lets you experiment with its rules. It
favours clarity over speed: it uses floats and the standard library, with one method per rule.

The auction works as follows:

1. **Timers.** Each competing account has a random timer. Its remainder ``e`` is drawn from the unit
   exponential distribution, and at rate ``lambda`` it expires after ``e / lambda`` of virtual time.
   The first timer to expire wins the slice, so an account's probability of winning is its rate
   divided by the sum of all rates.
2. **Rates.** ``lambda = (bid * quality) ** (1 / T)``. At temperature ``T = 1`` this is lottery
   scheduling. Lower temperatures favour the highest score, and the limit ``T -> 0`` is a Vickrey
   auction. Bids are rounded down to a logarithmic grid with 64 levels per doubling.
3. **Losers keep their timers.** Each decision advances virtual time until the winner's timer
   expires, and only the winner draws a new timer. The exponential distribution is memoryless, so
   each decision is an independent lottery and no account starves. Keeping scores instead of timers,
   as a naive Gumbel-max implementation does, would let one account win indefinitely.
4. **Rescaling.** Changing a bid changes the timer's rate but preserves its remainder. Otherwise a
   bidder could draw a timer at a high bid and then lower the bid.
5. **Critical price.** The winner pays the lowest bid with which it would still have won: ``bid *
   (winner's wait / runner-up's wait) ** T``. The winner's bid cancels out, so truthful bidding is a
   dominant strategy for any timer values. The price never exceeds the bid (individual rationality).
6. **Reserve price.** A bid below the floor ``max(reserve, rho / quality)`` is excluded, and the
   price is never below that floor. If no account competes, the core is idle.
7. **Quality** multiplies an account's bid in its score and divides the price that it pays.
8. **Inactive accounts.** An account that sleeps or leaves resumes its timer when it returns.
9. **One timer per account.** ``e`` is a pseudo-random function of the seed, account, worker and win
   count. An account cannot obtain another draw by adding processes, re-entering or waiting.

The Rust auction avoids updating the losers. It stores each timer's absolute expiry time, ``now + e
/ lambda``, in a heap, so a decision costs O(log n). Its other differences amount to rounding.
Expiry times are wrapping integers, waits are rounded up to 2**-52 of the mean wait at the highest
rate, and prices are whole parts per million. A rate that is at least 2**28 times lower than the
highest competing rate may be raised slightly.

The design combines Gibson and Bruck's next-reaction method (timers), Vickrey's second-price auction
(pricing) and Waldspurger and Weihl's lottery scheduling (shares).
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field

PPM = 1_000_000
LEVELS_PER_OCTAVE = 64
BID_IN_RESERVES_MAX = 256

Draw = Callable[[int, int], float]
"""``draw(account, wins)`` returns a unit exponential sample for an account's random timer."""


def grid_level(ppm: int) -> int:
    """Returns a bid's level on the logarithmic bid grid, which has 64 levels per doubling.

    The level is exactly the largest ``j`` with ``2 ** (j / 64) <= ppm``; ``ppm`` is at least 1.
    """
    return (ppm**LEVELS_PER_OCTAVE).bit_length() - 1


def grid_ppm(level: int) -> int:
    """Returns the lowest integer bid on a grid level: exactly ``ceil(2 ** (level / 64))``."""
    ppm = int(2.0 ** (level / LEVELS_PER_OCTAVE))
    while ppm**LEVELS_PER_OCTAVE < 1 << level:
        ppm += 1
    while (ppm - 1) ** LEVELS_PER_OCTAVE >= 1 << level:
        ppm -= 1
    return ppm


def seeded_draw(seed: int) -> Draw:
    """Returns an exponential sampler that depends only on the seed, account and win count.

    The Rust auction uses a keyed pseudo-random function instead.
    """

    def draw(account: int, wins: int) -> float:
        return random.Random(f"{seed}/{account}/{wins}").expovariate(1.0)  # noqa: S311

    return draw


@dataclass(frozen=True, slots=True)
class Decision:
    """The winner and price of one time slice, with ``floor_ppm <= price_ppm <= bid_ppm``.

    Attributes:
        price_ppm: The critical price, in parts per million of the cost price.
        bid_ppm: The winner's bid as entered: clamped, and rounded down to the grid.
        floor_ppm: The minimum bid that applied to the winner.
        runner_up: The first account that lost, if any.
    """

    winner: int
    price_ppm: float
    bid_ppm: int
    floor_ppm: int
    runner_up: int | None


@dataclass(slots=True)
class Bidder:
    """An account in the auction. ``e`` is the remainder of its random timer at a rate of 1."""

    account: int
    e: float
    wins: int = 0
    submitted_ppm: int = 0
    quality_ppm: int = PPM
    awake: bool = False
    racing: bool = False
    rate: float = 0.0
    floor_ppm: int = 0
    bid_ppm: int = 0

    @property
    def wait(self) -> float:
        """Virtual time until this bidder's random timer expires. The shortest wait wins."""
        return self.e / self.rate


@dataclass(slots=True)
class Auction:
    """A randomised second-price auction that picks the next account to run on one core.

    Example:
        >>> auction = Auction(temperature=0.25, draw=seeded_draw(7))
        >>> for account, bid in [(1, 3_000_000), (2, 2_000_000)]:
        ...     auction.enter(account)
        ...     _ = auction.bid(account, bid)
        ...     auction.wake(account)
        >>> [decision] = auction.decide()
        >>> decision.floor_ppm <= decision.price_ppm <= decision.bid_ppm
        True

    To experiment with the rules, override :meth:`rate`, :meth:`floor`, :meth:`redraw` or
    :meth:`price` in a subclass.
    """

    temperature: float = 0.25
    reserve_ppm: int = PPM
    rho_ppm: int = 0
    draw: Draw = field(default_factory=lambda: seeded_draw(0))
    bidders: dict[int, Bidder] = field(default_factory=dict[int, Bidder])

    # The rules.

    def rate(self, bidder: Bidder) -> float:
        """Returns the bidder's timer rate, to which its chance of winning is proportional.

        The rate is ``(bid * quality) ** (1 / temperature)``, where quality is the bid multiplier.
        Bid and quality are rounded down to a grid of 64 levels per doubling.
        """
        quality = grid_level(bidder.quality_ppm) - grid_level(PPM)
        score = grid_level(bidder.bid_ppm) + quality - grid_level(self.reserve_ppm)
        # Only ratios of rates matter. Normalising by the reserve price keeps the values small.
        return 2.0 ** (score / LEVELS_PER_OCTAVE / self.temperature)

    def floor(self, bidder: Bidder) -> int:
        """Returns the bidder's minimum bid, rounded up to whole ppm.

        This is ``max(reserve, rho / quality)``, where rho is the clearing price and quality is the
        bidder's bid multiplier.
        """
        return max(self.reserve_ppm, -(-self.rho_ppm * PPM // bidder.quality_ppm))

    def redraw(self, bidder: Bidder) -> None:
        """Counts a win and draws the winner's next random timer, determined by its win count.

        Losers keep their timers.
        """
        bidder.wins += 1
        bidder.e = self.draw(bidder.account, bidder.wins)

    def price(self, winner: Bidder, losing_wait: float) -> float:
        """Returns the lowest bid with which ``winner`` would still have won.

        Args:
            winner: The bidder whose timer expired.
            losing_wait: The shortest wait among the losers, or infinity if there are none.
        """
        if winner.wait <= 0.0:
            return winner.floor_ppm
        grid_bid = 2.0 ** (grid_level(winner.bid_ppm) / LEVELS_PER_OCTAVE)
        critical = grid_bid * (winner.wait / losing_wait) ** self.temperature
        return max(winner.floor_ppm, min(critical, winner.bid_ppm))

    # Bidder state.

    def enter(self, account: int, residual: tuple[float, int] | None = None) -> None:
        """Adds an inactive account with no bid. ``residual`` restores state from :meth:`leave`."""
        if account in self.bidders:
            raise ValueError(f"account {account} is already in the auction")
        e, wins = (self.draw(account, 0), 0) if residual is None else residual
        self.bidders[account] = Bidder(account, e, wins)

    def leave(self, account: int) -> tuple[float, int]:
        """Removes an account; returns its remaining timer and win count for :meth:`enter`."""
        bidder = self.bidders[account]
        self.sleep(account)
        del self.bidders[account]
        return bidder.e, bidder.wins

    def bid(self, account: int, bid_ppm: int) -> int:
        """Sets an account's bid; returns it clamped and rounded, or 0 if below the minimum bid."""
        self.bidders[account].submitted_ppm = bid_ppm
        self.settle(account)
        return self.bidders[account].bid_ppm

    def sleep(self, account: int) -> None:
        """Suspends an account's bidding, keeping its bid and remaining timer."""
        self.bidders[account].awake = False
        self.settle(account)

    def wake(self, account: int) -> None:
        """Lets an account compete for time slices, provided that it bids at least its minimum."""
        self.bidders[account].awake = True
        self.settle(account)

    def set_quality(self, account: int, quality_ppm: int) -> None:
        """Sets an account's bid multiplier, from 125,000 to 8,000,000 ppm."""
        self.bidders[account].quality_ppm = quality_ppm
        self.settle(account)

    def settle(self, account: int) -> None:
        """Recomputes an account's minimum bid, effective bid and rate, keeping its timer.

        The bid is capped at 256 times the reserve price and rounded down to the grid, but is never
        lowered below the minimum bid. The price therefore never exceeds the submitted bid.
        """
        bidder = self.bidders[account]
        bidder.floor_ppm = self.floor(bidder)
        if bidder.submitted_ppm < bidder.floor_ppm:
            bidder.bid_ppm, bidder.racing = 0, False
            return
        clamp = max(BID_IN_RESERVES_MAX * self.reserve_ppm, bidder.floor_ppm)
        grid_bid = grid_ppm(grid_level(min(bidder.submitted_ppm, clamp)))
        bidder.bid_ppm = max(grid_bid, bidder.floor_ppm)
        bidder.rate = self.rate(bidder)
        bidder.racing = bidder.awake

    # The decision.

    def decide(self, slots: int = 1) -> list[Decision]:
        """Auctions ``slots`` time slices to the bidders whose random timers expire first.

        Each winner's price is set by the first losing bidder.

        Returns:
            The decisions in order of timer expiry, or an empty list if no account is competing.
        """
        race = sorted((b for b in self.bidders.values() if b.racing), key=lambda b: b.wait)
        winners, losers = race[:slots], race[slots:]
        losing_wait = losers[0].wait if losers else math.inf
        decisions = [
            Decision(
                winner=winner.account,
                price_ppm=self.price(winner, losing_wait),
                bid_ppm=winner.bid_ppm,
                floor_ppm=winner.floor_ppm,
                runner_up=losers[0].account if losers else None,
            )
            for winner in winners
        ]
        # Rule 3: virtual time passes until the last winner's timer expires.
        elapsed = winners[-1].wait if winners else 0.0
        for loser in losers:
            loser.e = max(0.0, loser.e - elapsed * loser.rate)
        for winner in winners:
            self.redraw(winner)
        return decisions
