"""Replays recorded outcomes of four models as batches that share one account's daily dollars.

The batches run on a simulated node with default options; see `support.simulation`. Each draw takes
four models at random, shuffles the tasks, and sets the limit to a quarter of their cost. The
baselines are computed from the records, one task at a time, so they waste nothing on reservations.
The records are those of `escalation.py`.

The baselines give each batch a quarter of the limit, or run the batches in the order of their true
rates. To test fairness, two batches of one model run with calls of equal length, and then with one
batch's calls ten times as long.

`python benches/daily_dollars.py [DATA…] [--smoke] [--draws N] [--pairs N] [--outcomes DIR]`
"""

from __future__ import annotations

import argparse
import gzip
import json
import sys
from pathlib import Path
from random import Random
from statistics import mean
from typing import Final

from harness import REPOSITORY, emit, emit_machine, note

sys.path.append(str(REPOSITORY / "tests"))
from support.simulation.daily_rivals import (
    Outcome,
    cost_microusd,
    invoice_microusd,
    open_lab,
    script,
    solved,
    solved_in_order,
    submit_rivals,
)
from support.simulation.world import World

DATA: Final = ("oh-swe", "oh-swt", "oh-gaia")
OUTCOMES: Final = REPOSITORY / ".cache" / "replays" / "outcomes"
MODELS: Final = 4
BUDGET_DIVISOR: Final = 4
GAIN_MIN: Final = 1.1
SLOWNESS: Final = 10

type Batches = list[list[Outcome]]


def recorded(directory: Path, name: str) -> Batches:
    """Returns each model's outcomes. A missing attempt fails at its model's mean cost."""
    records = json.loads(gzip.decompress((directory / f"{name}.json.gz").read_bytes()))
    models: Batches = []
    for _, tasks in sorted(records.items()):
        missing = (False, mean(task[0][1] for task in tasks if task))
        attempts = (task[0] if task else missing for task in tasks)
        models.append([Outcome(bool(ok), round(usd * 10**6)) for ok, usd in attempts])
    return models


def replay(
    batches: Batches, limit_microusd: int, parallel: int | None, last_call_s: float = 1.0
) -> tuple[list[int], list[int]]:
    """Returns each batch's solved tasks and invoice. The last one's calls take `last_call_s`."""
    scripts = {
        f"model{n}": [script(one, last_call_s if n == len(batches) else 1.0) for one in outcomes]
        for n, outcomes in enumerate(batches, start=1)
    }
    options = {} if parallel is None else {"parallel": parallel}

    async def scenario(world: World) -> tuple[list[int], list[int]]:
        rivals = await submit_rivals(
            world, await open_lab(world, limit_microusd), scripts, **options
        )
        return await solved(world, rivals), [invoice_microusd(batch) for batch in rivals]

    return World().run(scenario)


def with_equal_dollars(batches: Batches, limit_microusd: int) -> int:
    """Returns the tasks that are solved if each batch may spend the same amount."""
    return sum(solved_in_order(batch, limit_microusd // len(batches)) for batch in batches)


def with_leftovers(batches: Batches, limit_microusd: int) -> int:
    """Returns the same, if the other batches share what one does not need."""
    count = 0
    for done, batch in enumerate(sorted(batches, key=cost_microusd)):
        share_microusd = limit_microusd // (len(batches) - done)
        count += solved_in_order(batch, share_microusd)
        limit_microusd -= min(share_microusd, cost_microusd(batch))
    return count


def with_perfect_knowledge(batches: Batches, limit_microusd: int) -> int:
    """Returns the tasks that are solved if the batches run in the order of their true rates."""

    def rate(batch: list[Outcome]) -> float:
        return sum(one.is_solved for one in batch) / max(1, cost_microusd(batch))

    ordered = sorted(batches, key=rate, reverse=True)
    return solved_in_order([one for batch in ordered for one in batch], limit_microusd)


def compare(name: str, models: Batches, draws: int, parallel: int | None) -> list[float]:
    """Reports the gain over equal dollars, and returns that of each draw."""
    gains: list[tuple[float, float, float]] = []
    for seed in range(draws):
        rng = Random(f"{name} {seed}")
        order = rng.sample(range(len(models[0])), len(models[0]))
        batches = [[model[n] for n in order] for model in rng.sample(models, MODELS)]
        limit = sum(map(cost_microusd, batches)) // BUDGET_DIVISOR
        count = sum(replay(batches, limit, parallel)[0])
        equal = max(1, with_equal_dollars(batches, limit))
        passed_on = max(1, with_leftovers(batches, limit))
        perfect = with_perfect_knowledge(batches, limit)
        note(f"{name}, draw {seed}: {count} solved; {equal} with equal dollars, {perfect} at best")
        gains.append((count / equal, count / passed_on, perfect / equal))
    weighted, over_leftovers, at_best = zip(*gains, strict=True)
    for key, value, what in (
        ("gain", mean(weighted), "solved, relative to equal dollars"),
        ("worst", min(weighted), "the same in the worst draw"),
        ("leftovers", mean(over_leftovers), "relative to equal dollars with leftovers passed on"),
        ("perfect", mean(at_best), "perfect knowledge, relative to equal dollars"),
    ):
        emit(f"daily_dollars.{name}.{key}", value, "times", what=f"`{name}`: {what}")
    return list(weighted)


def compare_twins(name: str, models: Batches, draws: int, parallel: int | None) -> None:
    """Reports the smallest share of one of two batches that have one model's tasks in any order."""
    for key, call_s, what in (("equal", 1, "equal"), ("slow", SLOWNESS, "one ten times as slow")):
        shares: list[float] = []
        for seed in range(draws):
            rng = Random(f"{name} twins {seed}")
            model = rng.choice(models)
            twins = [rng.sample(model, len(model)) for _ in range(2)]
            _, invoices = replay(
                twins, 2 * cost_microusd(model) // BUDGET_DIVISOR, parallel, call_s
            )
            shares.append(100 * min(invoices) / sum(invoices))
        what = f"`{name}`, two batches of one model, {what}: smallest share"
        emit(f"daily_dollars.{name}.{key}", min(shares), "%", what=what, minimum=33.4)


def main() -> None:
    """Replays the selected data."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    add = parser.add_argument
    add("data", nargs="*", metavar="DATA", help=f"a file of records; default: {', '.join(DATA)}")
    add("--smoke", action="store_true", help="run briefly, as a smoke test")
    add("--draws", type=int, default=12, help="the draws of four models from each file")
    add("--pairs", type=int, default=3, help="the draws of one model for two equal batches")
    add("--parallel", type=int, help="each batch's --parallel")
    add("--outcomes", type=Path, default=OUTCOMES, help="the directory of the records")
    options = parser.parse_args()
    if min(options.draws, options.pairs) < 1:
        parser.error("--draws and --pairs must be at least 1")
    if options.smoke:
        costs = (10_000, 20_000, 100_000, 200_000)
        data = {"smoke": [[Outcome(n % 4 > 0, cost) for n in range(40)] for cost in costs]}
        options.draws = options.pairs = 1
    else:
        try:
            data = {name: recorded(options.outcomes, name) for name in options.data or DATA}
        except FileNotFoundError as error:
            parser.error(f"{error.filename} does not exist; run tools/prepare_replays.py")
    emit_machine()
    gains: list[float] = []
    for name, models in data.items():
        gains += compare(name, models, options.draws, options.parallel)
        compare_twins(name, models, options.pairs, options.parallel)
    what = "all draws: solved, relative to equal dollars"
    emit("daily_dollars.gain", mean(gains), "times", what=what, minimum=GAIN_MIN)


if __name__ == "__main__":
    main()
