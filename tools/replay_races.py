"""Replays the race policy and Optuna's default ASHA on public learning curves.

DIRECTORY holds one NAME.json.gz for each collection, which maps a task's name to
{"target": number or null, "curves": [{"values": [...], "seconds": [...]}]}. Lower values are
better, null is NaN, and "seconds" is optional.

Each task is drawn 30 times, and one trial runs at a time. A start costs 1 % of a trial, and each
resident trial pays 5 % of a core's power in rent. The race pays for restarts, whereas ASHA's pruned
trials resume for free. The target is the draw's third best result, or the task's own if that is
easier. Without one, the budget is one mean trial per configuration.
"""

from __future__ import annotations

import argparse
import gzip
import json
import math
from bisect import insort
from collections import defaultdict
from functools import partial
from pathlib import Path
from random import Random
from statistics import fmean, geometric_mean, quantiles
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.lab.race_replay import CORE_POWER_MW, Curve, Search, maxwell_race, sequential
from maxwell.market.rent import rent_per_second

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

TRIAL_UJ: Final = 2_500_000_000
REDUCTION_FACTOR: Final = 4


class Task(NamedTuple):
    """The recorded configurations of one problem."""

    curves: list[Curve]
    target: float
    """The value at which the collection's authors ended a run."""


class Outcome(NamedTuple):
    """The result of one search."""

    cost: float
    """Energy with start-up and rent, in mean trials."""
    is_found: bool
    """Whether the search reached its target or, without one, the best value."""


def load(path: Path, startup: float, rent: float) -> list[Task]:
    memory_bytes = round(rent * CORE_POWER_MW * 1_000 * 2**30 / rent_per_second(2**30))
    tasks: list[Task] = []
    for task in json.loads(gzip.decompress(path.read_bytes())).values():
        times = [curve.get("seconds") or [1] * len(curve["values"]) for curve in task["curves"]]
        scale = TRIAL_UJ / fmean(sum(steps) for steps in times)
        curves = [
            Curve(
                round(startup * TRIAL_UJ),
                memory_bytes,
                [round(step * scale) for step in steps],
                [math.nan if value is None else value for value in curve["values"]],
            )
            for curve, steps in zip(task["curves"], times, strict=True)
        ]
        tasks.append(Task(curves, -math.inf if task["target"] is None else task["target"]))
    return tasks


def asha(search: Search) -> None:
    """Decides as `SuccessiveHalvingPruner()` does, without the cost of Optuna's storage.

    If the target is missed, pruned trials resume for free, best first.
    """
    rungs: defaultdict[int, list[float]] = defaultdict(list)
    lowest = [math.inf] * len(search.curves)
    first = 0
    for trial in range(len(lowest)):
        rung = first
        for step, value in enumerate(search.losses(trial), 1):
            lowest[trial] = min(lowest[trial], value)
            if search.is_done(trial):
                first = first or (0 if math.isnan(value) else max(1, step // 100))
            elif step == rung:
                if math.isnan(value):
                    break
                insort(seen := rungs[rung], value)
                if value > seen[max(0, len(seen) // REDUCTION_FACTOR - 1)]:
                    break
                rung *= REDUCTION_FACTOR
        search.stop(trial)
    if math.isfinite(search.target):
        for trial in sorted(range(len(lowest)), key=lowest.__getitem__):
            list(search.losses(trial))


def replay(
    rule: Callable[[Search], None], task: Task, count: int, seeds: range, *, has_target: bool
) -> list[Outcome]:
    """Draws `count` configurations for each seed. The target is the third best of them."""
    ranked = [(curve, curve.best) for curve in task.curves]
    outcomes: list[Outcome] = []
    for seed in seeds:
        drawn = Random(seed).sample(ranked, count)  # noqa: S311
        bests = sorted(best for _, best in drawn)
        goal = max(bests[2], task.target) if has_target else bests[0]
        search = Search([curve for curve, _ in drawn], goal if has_target else -math.inf)
        rule(search)
        outcomes.append(Outcome(search.used_uj / TRIAL_UJ, search.best <= goal))
    return outcomes


def ratio_text(ratios: Sequence[float]) -> str:
    """Formats the geometric mean, with a 95 % bootstrap interval over tasks."""
    rng = Random(0)  # noqa: S311
    cuts = quantiles(
        (geometric_mean(rng.choices(ratios, k=len(ratios))) for _ in range(2000)), n=40
    )
    return f"{geometric_mean(ratios):.2f} [{cuts[0]:.2f}, {cuts[-1]:.2f}]"


def print_row(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def print_targeted(collections: dict[str, list[Task]], count: int, seeds: range) -> None:
    rules = (
        asha,
        maxwell_race,
        partial(maxwell_race, may_pause=False),
        partial(maxwell_race, may_restart=False),
        partial(maxwell_race, knows_target=False, budget_uj=count * TRIAL_UJ),
    )
    results = {
        name: [
            [replay(rule, task, count, seeds, has_target=True) for rule in rules] for task in tasks
        ]
        for name, tasks in collections.items()
    }
    results["all"] = [task for tasks in results.values() for task in tasks]
    for name, tasks in results.items():
        costs = [[geometric_mean(o.cost for o in runs) for runs in task] for task in tasks]
        columns = range(len(rules))
        print_row(
            name,
            count,
            f"{geometric_mean(task[0] for task in costs):.2f}",
            *(ratio_text([task[n] / task[0] for task in costs]) for n in columns[1:]),
            f"{max(task[1] / task[0] for task in costs):.2f}",
            "/".join(str(sum(not o.is_found for task in tasks for o in task[n])) for n in columns),
        )


def print_untargeted(collections: dict[str, list[Task]], count: int, seeds: range) -> None:
    race = partial(maxwell_race, budget_uj=count * TRIAL_UJ)
    ample = partial(maxwell_race, budget_uj=100 * count * TRIAL_UJ)
    for name, tasks in collections.items():
        cells: list[str] = []
        for rule in (sequential, asha, race, partial(race, may_pause=False), ample):
            runs = [o for task in tasks for o in replay(rule, task, count, seeds, has_target=False)]
            found = 100 * fmean(o.is_found for o in runs)
            cells.append(f"{fmean(o.cost for o in runs):.1f}, {found:.0f} %")
        print_row(name, count, *cells)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("directory", type=Path, metavar="DIRECTORY")
    parser.add_argument("--draws", type=int, default=30, help="draws of each task")
    parser.add_argument("--trials", type=int, nargs="+", default=[16, 50, 100])
    parser.add_argument("--startup", type=float, default=0.01, help="share of a mean trial")
    parser.add_argument("--rent", type=float, default=0.05, help="share of a core's power")
    args = parser.parse_args()
    collections = {
        path.name.removesuffix(".json.gz"): load(path, args.startup, args.rent)
        for path in sorted(args.directory.glob("*.json.gz"))
    }
    if not collections:
        parser.error(f"{args.directory} has no .json.gz files")
    most = min(len(task.curves) for tasks in collections.values() for task in tasks)
    if args.draws < 1 or not all(3 <= count <= most for count in args.trials):
        parser.error(f"--draws must be positive, and --trials between 3 and {most}")
    print("With a target: ASHA's energy in trials, and Maxwell's relative to it")
    variants = ("exclusive", "no restarts", "target unknown")
    print_row("", "trials", "ASHA", "Maxwell", *variants, "worst task", "missed")
    for count in args.trials:
        print_targeted(collections, count, range(args.draws))
    print("\nWithout a target: mean energy in trials, and how often the best trial won")
    print_row("", "trials", "no pruning", "ASHA", "Maxwell", "exclusive", "ample budget")
    for count in args.trials:
        print_untargeted(collections, count, range(args.draws))


if __name__ == "__main__":
    main()
