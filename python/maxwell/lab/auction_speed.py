"""Measures how the time of the node's auction decision grows with the number of bidders."""

from __future__ import annotations

import time
from random import Random
from typing import TYPE_CHECKING, Final

from maxwell.lab.market_experiment_report import Column, Finding, Row
from maxwell.units import PPM

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

BIDDERS_MIN: Final = 100
BLOCKS: Final = 20
BLOCK_DECISIONS: Final = 5_000
TEMPERATURE_LOG2: Final = 2


def auction_speed(
    seeds: Sequence[int], *, bidders: int, on_run: Callable[[str, int], None]
) -> Finding:
    """Times decisions among 100 bidders, and ten times as many in each step up to `bidders`."""
    counts = [BIDDERS_MIN]
    while counts[-1] < bidders:
        counts.append(min(bidders, 10 * counts[-1]))
    runs_ns: list[list[float]] = []
    for seed in seeds:
        on_run(f"up to {bidders:,} bidders", seed)
        runs_ns.append([_decision_ns(count, seed) for count in counts])
    times_ns = [min(same_count_ns) for same_count_ns in zip(*runs_ns, strict=True)]
    says = (
        f"With {counts[-1] / counts[0]:,.0f} times as many bidders, a decision took "
        f"{times_ns[-1] / times_ns[0]:.1f} times as long. At that rate, one core decides "
        f"{1e3 / times_ns[-1]:.1f} million auctions a second among {counts[-1]:,} bidders.",
    )
    limits = ("Each time is the CPU time of the fastest block, and includes a call from Python.",)
    return Finding(
        experiment="auction",
        columns=(Column("ns per decision", ",.0f", drawn=True),),
        rows=tuple(
            Row(f"{count:,} bidders", (time_ns,))
            for count, time_ns in zip(counts, times_ns, strict=True)
        ),
        says=says,
        limits=limits,
    )


def _decision_ns(bidders: int, seed: int) -> float:
    from maxwell._native import Auction

    rng = Random(seed)  # noqa: S311
    auction = Auction(TEMPERATURE_LOG2, PPM, rng.randbytes(16))
    for account in range(bidders):
        auction.bid(auction.add(account), PPM + int(PPM * rng.random()), PPM)
    decide = auction.decide
    blocks_ns: list[int] = []
    for _ in range(BLOCKS):
        start_ns = time.thread_time_ns()
        for _ in range(BLOCK_DECISIONS):
            decide()
        blocks_ns.append(time.thread_time_ns() - start_ns)
    return max(1, min(blocks_ns)) / BLOCK_DECISIONS
