"""Tests whether an energy cap prevents the rebound effect (Jevons paradox).

Simulated tasks arrive with Pareto-distributed values, whose exponent is the elasticity of demand.
Each task bids its value per joule. The run is then repeated at twice the efficiency.

- **Without a cap**, every task runs if its value covers its energy.
- **With a cap**, the reference auction (`maxwell.market.reference`) sells a fixed amount of energy
  per epoch, and unserved tasks time out.

The experiment also runs a real node in virtual time with a `power` cap. Four workloads with equal
incomes search for primes. In the second run, finding a prime takes half as many divisions.
"""

from __future__ import annotations

from pathlib import Path
from random import Random
from statistics import fmean
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.lab.market_experiment_report import Column, Finding, Row
from maxwell.market.reference import PPM, Auction

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

ELASTICITIES: Final = (0.5, 1.0, 1.5)
WORK: Final = 8
"""Joules per task at the initial efficiency."""
CAP: Final = 80
"""Energy cap in joules per epoch."""
DEMAND: Final = 1.5
"""Initial demand relative to the cap; above 1 so that the cap is binding."""
VALUE_MIN: Final = 0.25
"""Minimum value of a unit of work.

A joule costs 1, so some tasks only become profitable at the higher efficiency.
"""
_NUMBERS: Final = 8 * 10**12
_RANGE: Final = 10**7
"""Size of each scientist's search range, larger than it can finish."""
TASK_TIMEOUT_EPOCHS: Final = 10
"""Number of epochs before a waiting task times out."""


class Usage(msgspec.Struct, frozen=True):
    """Energy consumed and work completed in one run."""

    joules: float
    work: float
    """Work completed, in joules at the initial efficiency."""


def jevons(
    seeds: Sequence[int], *, epochs: int = 100, on_run: Callable[[str, int], None] | None = None
) -> Finding:
    """Measures the effect of doubling efficiency, with and without an energy cap.

    Args:
        epochs: length of each simulation.
        on_run: called with the case name and seed before each run.
    """
    if on_run is not None:
        on_run("node, cap", 1)
    before, after = node(1), node(2)
    rows = [Row("node, cap", (after.joules / before.joules, after.work / before.work))]
    worst = abs(after.joules / before.joules - 1)  # The largest change of energy under a cap.
    for is_capped in (True, False):
        for elasticity in ELASTICITIES:
            name = f"{'cap' if is_capped else 'no cap'}, elasticity {elasticity:g}"
            joules: list[float] = []
            work: list[float] = []
            for seed in seeds:
                if on_run is not None:
                    on_run(name, seed)
                before, after = (
                    simulate_demand(
                        seed, elasticity, efficiency, epochs=epochs, is_capped=is_capped
                    )
                    for efficiency in (1, 2)
                )
                joules.append(after.joules / before.joules)
                work.append(after.work / before.work)
            rows.append(Row(name, (fmean(joules), fmean(work))))
            if is_capped:
                worst = max(worst, *(abs(ratio - 1) for ratio in joules))
    free = rows[1 + len(ELASTICITIES) :]  # The rows without a cap.
    return Finding(
        experiment="jevons",
        columns=(
            Column("energy ratio", ".3f", drawn=True),
            Column("work ratio", drawn=True),
        ),
        rows=tuple(rows),
        says=(
            f"with a cap, doubling efficiency changes energy use by at most {worst:.2%}",
            f"without a cap, energy use changes by a factor of {free[0].figures[0]:.2f} to "
            f"{free[-1].figures[0]:.2f}; it rises when demand is elastic (the Jevons paradox)",
        ),
        limits=(
            "the first row is a real node searching for primes in virtual time; the other rows "
            "are simulations that take the elasticity of demand as an input",
            f"the cap is reached at both efficiencies: initial demand is {DEMAND:g} times the cap",
            f"{epochs} epochs and {len(seeds)} seeds; all tasks require the same amount of work",
        ),
    )


def node(efficiency: int) -> Usage:
    """Runs four prime searches for three seconds on a node limited by its power cap.

    Returns the energy used and the number of primes found.
    """
    from maxwell.config import parse_fleet
    from maxwell.engine.runner.fleet import run_fleet

    start = _NUMBERS // efficiency**2  # Trial division costs sqrt(n) per prime.
    names = [f"scientist-{number}" for number in range(4)]
    primes = {"name": "primes", "sponsor": "counter", "resolver": "prime", "pays": "1 uJ"}
    fleet: dict[str, object] = {
        "node": {"cells": 1, "deterministic": True, "duration": "3 s", "seed": 1, "power": "3 W"},
        "account": [{"name": n, "funds": "100 mJ", "income_share": 0.25} for n in names],
        "sponsor": [{"name": "counter", "escrow": "10 mJ"}],
        "reward": [{**primes, "from": start, "to": start + 4 * _RANGE}],
        "process": [
            {
                "name": name,
                "account": name,
                "module": "samples:scientist.wasm",
                "args": [str(start + place * _RANGE), str(start + (place + 1) * _RANGE)],
                "funds": "100 mJ",
                "top_up": True,
                "rewards": ["primes"],
            }
            for place, name in enumerate(names)
        ],
    }
    record = run_fleet(parse_fleet(fleet, Path.cwd())).record
    return Usage(record.energy.processes / 1e6, sum(p.results for p in record.processes))


def simulate_demand(
    seed: int, elasticity: float, efficiency: int, *, epochs: int, is_capped: bool
) -> Usage:
    # Separate random streams ensure that both efficiencies see the same tasks.
    values, clocks = Random(f"values/{seed}"), Random(f"clocks/{seed}")  # noqa: S311
    # At first, only the share `VALUE_MIN**elasticity` of each epoch's arrivals is worth running.
    arrivals = DEMAND * CAP / WORK / VALUE_MIN**elasticity
    auction = Auction(draw=lambda _account, _wins: clocks.expovariate(1.0))
    waiting: dict[int, tuple[int, int]] = {}
    """By task number: the joules that it still needs, and the epoch in which it leaves unserved."""
    need = WORK // efficiency
    number, owed, joules, done = 0, 0.0, 0, 0  # `owed` carries a fraction of an arrival forward.
    for epoch in range(epochs):
        owed += arrivals
        while owed >= 1:
            owed -= 1
            number += 1
            value = VALUE_MIN * (1 - values.random()) ** (-1 / elasticity) * efficiency
            if value < 1:
                continue  # The value does not cover the energy cost.
            if not is_capped:
                joules, done = joules + need, done + WORK
                continue
            waiting[number] = (need, epoch + TASK_TIMEOUT_EPOCHS)
            auction.enter(number)
            auction.bid(number, int(min(value, 256) * PPM))
            auction.wake(number)
        for _ in range(CAP if is_capped else 0):  # Each auction sells one joule.
            sold = auction.decide()
            if not sold:
                break
            joules += 1
            left, leaves = waiting[sold[0].winner]
            done += efficiency
            waiting[sold[0].winner] = (left - 1, leaves)
            if left == 1:
                auction.leave(sold[0].winner)
                del waiting[sold[0].winner]
        for task in [task for task, (_, leaves) in waiting.items() if leaves <= epoch]:
            auction.leave(task)
            del waiting[task]
    return Usage(joules, done)
