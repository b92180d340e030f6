"""Simulates the auction's fairness and tests whether any strategy beats honest bidding.

Uses the reference auction (`maxwell.market.reference`) and the node's bid rule: bid = urgency ×
balance / the number of time slices that the balance should last. A bid below the floor price is
raised to the floor. If that bid has low urgency, it keeps the auction weight of the original
amount. Every account wants every slice and values it at its current urgency, which varies over
time. A slice costs one credit, total income pays for one slice per round, and 30 % of the premium
is refunded equally.

One account then deviates, and the value that each account obtains is compared with an honest run
with the same seed. The control is stride scheduling with free, self-declared urgency as tickets.

`market` and `stride` each simulate one run. `economy` calls them in four stages: honest runs with
equal and unequal incomes; each of `STRATEGIES`, and the split account, under both schedulers; runs
in which raised bids keep their full weight; and a search of further urgency pairs (`SEARCHED`).
"""

from __future__ import annotations

from random import Random
from statistics import fmean
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.lab.market_experiment_report import Column, Finding, Row
from maxwell.market.reference import PPM, Auction

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

ACCOUNTS: Final = 12
HORIZON: Final = 60.0
"""Number of time slices over which an account plans to spend its balance."""
INITIAL_BALANCE: Final = 4 * HORIZON
REFUND_FRACTION: Final = 0.3
"""Fraction of the auction premium that is refunded."""
BID_UPDATE_SLICES: Final = 10
"""Number of slices between bid updates."""
CALM: Final = 0.1  # An account's true urgency is either this or 1.
DEFAULT_URGENCY: Final = 0.5
"""Default urgency. A process that declares less counts as calm."""
URGENCY_PERIOD_SLICES: Final = 50
"""Length in slices of a period of constant urgency. One period in five is urgent."""
PARTS: Final = 16  # The number of bidders that a split account poses as.
WEIGHT_MIN: Final = 1 / 8
"""Minimum weight of a bid. The auction takes the weight as the bidder's *quality*."""

SILENT: Final = "urgent or silent"
type Strategy = tuple[float, float]
"""The urgencies declared when urgent and when calm, so `urgency == CALM` serves as the index."""
HONEST: Final[Strategy] = (1.0, CALM)
STRATEGIES: Final[dict[str, Strategy]] = {
    "always urgent": (1.0, 1.0),
    "three times as urgent": (1.0, 3 * CALM),
    "half as urgent": (0.5, CALM / 2),
    SILENT: (1.0, 0.0),
    "never urgent": (CALM, CALM),
}
SEARCHED: Final[tuple[Strategy, ...]] = tuple(
    (urgent, calm)
    for urgent in (0.25, 0.5, 1.0)
    for calm in (0.0, 0.05, 0.1, 0.25, 1.0)
    if (urgent, calm) != HONEST
)
SPLIT: Final = f"split into {PARTS}"
OVERSTATING: Final = ("always urgent", "three times as urgent", SPLIT)


class Outcome(msgspec.Struct, frozen=True):
    """Per-account results of one scheduling simulation."""

    value: list[float]
    """Each account's urgency, summed over the slices it received."""
    served: list[int]
    waits: list[int]
    """Sorted waiting times of all accounts, in slices."""


def economy(
    seeds: Sequence[int], *, turns: int = 20_000, on_run: Callable[[str, int], None] | None = None
) -> Finding:
    """Compares income distributions and searches for profitable bidding strategies.

    Args:
        turns: number of slices sold per simulation.
        on_run: called with the case name and seed before each run.
    """

    def report_progress(name: str, seed: int) -> None:
        if on_run is not None:
            on_run(name, seed)

    equal = [1.0] * ACCOUNTS
    unequal = [2.0 ** (place / 3) for place in range(ACCOUNTS)]
    rows: list[Row] = []
    honest: dict[tuple[str, int], Outcome] = {}
    for name, incomes in (("equal incomes", equal), ("unequal incomes, 1 to 13", unequal)):
        smallest_shares: list[float] = []  # By seed, relative to an equal share of the slices.
        waits: list[int] = []
        for seed in seeds:
            report_progress(name, seed)
            out = market(seed, incomes, turns=turns)
            smallest_shares.append(min(out.served) * ACCOUNTS / sum(out.served))
            waits += out.waits
            if incomes is equal:
                honest["market", seed] = out
        waits.sort()
        p99_wait = float(waits[len(waits) * 99 // 100])
        rows.append(Row(name, (min(smallest_shares), p99_wait, float(waits[-1]), None, None, None)))
    for seed in seeds:
        honest["stride", seed] = stride(seed, turns=turns)
    # By strategy: account 0's value relative to its honest run, in the market and under stride.
    gains: dict[str, tuple[float, float]] = {}
    for name in (*STRATEGIES, SPLIT):
        found: dict[str, list[float]] = {"market": [], "stride": [], "others": []}
        declares, parts = STRATEGIES.get(name, HONEST), PARTS if name == SPLIT else 1
        for seed in seeds:
            report_progress(name, seed)
            for scheduler, run in (("market", market), ("stride", stride)):
                out = run(seed, equal, turns=turns, declares=declares, parts=parts)
                before = honest[scheduler, seed]
                found[scheduler].append(out.value[0] / before.value[0])
                if scheduler == "market":
                    found["others"].append(sum(out.value[1:]) / sum(before.value[1:]))
        gains[name] = fmean(found["market"]), fmean(found["stride"])
        rows.append(
            Row(name, (None, None, None, gains[name][0], fmean(found["others"]), gains[name][1]))
        )
    # By seed: the factor by which weights raise the total value, and `SILENT`'s gain without them.
    unweighted: list[tuple[float, float]] = []
    for seed in seeds:
        report_progress("unweighted low-urgency bids", seed)
        plain = market(seed, equal, turns=turns, is_weighted=False)
        silent = market(seed, equal, turns=turns, declares=STRATEGIES[SILENT], is_weighted=False)
        unweighted.append(
            (
                sum(honest["market", seed].value) / sum(plain.value),
                silent.value[0] / plain.value[0],
            )
        )
    all_value, silence = (fmean(list(figures)) for figures in zip(*unweighted, strict=True))
    searched: dict[Strategy, float] = {}
    for pair in SEARCHED:
        report_progress(f"declares {pair[0]:g} when urgent and {pair[1]:g} when calm", seeds[0])
        out = market(seeds[0], equal, turns=turns, declares=pair)
        searched[pair] = out.value[0] / honest["market", seeds[0]].value[0]
    found_best = max(searched, key=searched.__getitem__)
    best = max(gains, key=lambda name: gains[name][0])
    lies = max(gains[name][0] for name in OVERSTATING)
    gamed = max(gains, key=lambda name: gains[name][1])
    return Finding(
        experiment="economy",
        columns=(
            Column("smallest share"),
            Column("p99 wait", ".0f"),
            Column("longest wait", ".0f"),
            Column("value in the market", drawn=True),
            Column("others' value"),
            Column("value under stride", drawn=True),
        ),
        rows=tuple(rows),
        says=(
            f"in the market, overstating urgency or splitting an account yields at most {lies:.2f} "
            "times the value of honest bidding",
            f"the best of {len(gains)} strategies, {best!r}, yields {gains[best][0]:.2f} times the "
            "honest value",
            f"the best of {len(searched)} other urgency pairs ({found_best[0]:g} when urgent, "
            f"{found_best[1]:g} otherwise) yields {searched[found_best]:.2f} times the honest "
            "value",
            f"if low-urgency bids had full weight, {SILENT!r} would yield {silence:.2f} times the "
            f"honest value; reducing their weight multiplies the total value by {all_value:.2f}",
            f"under stride scheduling, {gamed!r} yields {gains[gamed][1]:.2f} times the honest "
            "value",
        ),
        limits=(
            f"a simulation of {ACCOUNTS} accounts that are always runnable, with {turns:,} slices "
            f"and {len(seeds)} seeds",
            "only the listed strategies were tested, by one account at a time; colluding accounts "
            "can gain more",
            f"{SPLIT!r} divides one income among {PARTS} accounts; splitting is profitable if each "
            "new account receives its own basic income",
        ),
    )


def urgency_schedule(seed: int, turns: int) -> list[list[float]]:
    """Returns the true urgencies, indexed by account and then by period."""
    draw = Random(f"urgency/{seed}")  # noqa: S311
    count = turns // URGENCY_PERIOD_SLICES + 1
    return [[1.0 if draw.random() < 0.2 else CALM for _ in range(count)] for _ in range(ACCOUNTS)]


def market(
    seed: int,
    incomes: Sequence[float],
    *,
    turns: int,
    declares: Strategy = HONEST,
    parts: int = 1,
    is_weighted: bool = True,
) -> Outcome:
    """Simulates auctions in which account 0 may misreport its urgency or pose as many bidders.

    Account 0 reports the urgencies in `declares` and splits its income among `parts` bidders.

    Bids below the floor price are raised to that price. With `is_weighted`, a raised bid gets a
    lower weight if the account's urgency is low, as on a real node.
    """
    clocks = Random(f"clocks/{seed}")  # noqa: S311
    urgencies = urgency_schedule(seed, turns)
    owners = list(range(ACCOUNTS)) + [0] * (parts - 1)  # The account behind each bidder.
    shares = [income / sum(incomes) for income in incomes]
    shares[0] /= parts
    shares += [shares[0]] * (parts - 1)
    purses = [INITIAL_BALANCE * ACCOUNTS * share for share in shares]
    auction = Auction(draw=lambda _account, _wins: clocks.expovariate(1.0))
    for bidder in range(len(owners)):
        auction.enter(bidder)
    out = _Tally()
    premium = 0.0
    for turn in range(turns):
        if turn % BID_UPDATE_SLICES == 0:
            # A split account shares one refund: extra bidders get no basic income of their own.
            refund, premium = REFUND_FRACTION * premium, 0.0
            for bidder, owner in enumerate(owners):
                among = parts if owner == 0 else 1
                purses[bidder] += BID_UPDATE_SLICES * shares[bidder] + refund / ACCOUNTS / among
                urgency = urgencies[owner][turn // URGENCY_PERIOD_SLICES]
                declared = declares[urgency == CALM] if owner == 0 else urgency
                worth = declared * purses[bidder] / HORIZON
                bid = max(1.0, worth)  # The floor price is 1.
                weight = min(1.0, worth) if is_weighted and declared < DEFAULT_URGENCY else 1.0
                auction.set_quality(bidder, int(max(WEIGHT_MIN, weight) * PPM))
                auction.bid(bidder, int(bid * PPM))
                can_pay = purses[bidder] >= BID_UPDATE_SLICES * bid and declared > 0
                (auction.wake if can_pay else auction.sleep)(bidder)
        for sold in auction.decide():
            price = sold.price_ppm / PPM
            purses[sold.winner] -= price
            premium += price - 1
            owner = owners[sold.winner]
            out.serve(owner, turn, urgencies[owner][turn // URGENCY_PERIOD_SLICES])
    return out.outcome()


def stride(
    seed: int,
    incomes: Sequence[float] = (),
    *,
    turns: int,
    declares: Strategy = HONEST,
    parts: int = 1,
) -> Outcome:
    """Simulates stride scheduling, with CPU shares proportional to self-reported urgency."""
    del incomes  # Stride scheduling ignores income.
    urgencies = urgency_schedule(seed, turns)
    owners = list(range(ACCOUNTS)) + [0] * (parts - 1)
    passes = [0.0] * len(owners)  # The lowest runs next, and then grows by 1 / its tickets.
    out = _Tally()
    for turn in range(turns):
        next_one = min(range(len(owners)), key=passes.__getitem__)
        owner = owners[next_one]
        urgency = urgencies[owner][turn // URGENCY_PERIOD_SLICES]
        declared = declares[urgency == CALM] if owner == 0 else urgency
        passes[next_one] += 1 / max(declared, CALM / 10)
        out.serve(owner, turn, urgency)
    return out.outcome()


class _Tally:
    def __init__(self) -> None:
        self._value = [0.0] * ACCOUNTS
        self._served = [0] * ACCOUNTS
        self._last = [-1] * ACCOUNTS
        self._waits: list[int] = []

    def serve(self, account: int, turn: int, urgency: float) -> None:
        self._value[account] += urgency
        self._served[account] += 1
        self._waits.append(turn - self._last[account] - 1)
        self._last[account] = turn

    def outcome(self) -> Outcome:
        return Outcome(self._value, self._served, sorted(self._waits))
