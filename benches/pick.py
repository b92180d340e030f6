"""Replays recorded outcomes of agents through the batch core with `--pick`, in virtual time.

A case is some random models of one benchmark, and a list of tasks drawn with replacement, so the
means of the records are the truth. The pick runs until it ends. Its mean cost is divided by what
running every variant on a random subset costs at the same mean regret. The records are those of
`escalation.py`.

Regret is the size of a wrong pick's miss, and the 95 % interval is a bootstrap over the cases. The
pilot by hand spends 55 % of a budget on all variants, and the rest on those within 0.7 standard
errors of the best.

`python benches/pick.py [--smoke] [--outcomes DIRECTORY] [--cases N]`
"""

from __future__ import annotations

import argparse
import gzip
import json
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from heapq import heappop, heappush
from math import exp, log
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import numpy as np
from msgspec.structs import replace
from numpy.typing import NDArray

from harness import REPOSITORY, emit, emit_machine, note
from harness.batch_core import SOLVED, MemoryResults
from maxwell.batch.core.batch import Batch
from maxwell.batch.core.cursor import BatchCursor
from maxwell.batch.core.template import BatchTemplate
from maxwell.batch.core.total import Spending
from maxwell.config import ProcessConfig
from maxwell.config.batches import COUNT_MAX
from maxwell.config.tasks import TaskTemplate
from maxwell.records.model_bill import ModelBill
from maxwell.records.pick import MARGIN_POINTS, Pick

if TYPE_CHECKING:
    from maxwell.records.pick import Goal

type Array = NDArray[np.float64]
TASKS: Final = 300
SUBSET_SIZES: Final = (25, 35, 50, 71, 100, 141, 200, 283, 400, 566)
BASELINE_DRAWS: Final = 8
"""The baselines are cheap to compute, so each case has this many lists for them."""
PILOT_SHARE: Final = 0.55
PILOT_ERRORS: Final = 0.7
"""Both were tuned in favour of the pilot."""
CHEAPER_SHARE: Final = 0.9
"""A variant that the pick has overlooked counts only if it is this much cheaper."""
RESAMPLES: Final = 300
TARGETS: Final = {8: 0.6, 16: 0.5}


class Setting(NamedTuple):
    """One line of the results."""

    goal: Goal
    variants: int
    parallel: int = 16
    cases: int = 150
    """For each benchmark."""

    @property
    def margin(self) -> float:
        return MARGIN_POINTS / 100 if self.goal == "cheapest" else 0

    @property
    def target(self) -> float | None:
        return TARGETS.get(self.variants) if self.goal == "cheapest" else None


SETTINGS: Final = (
    Setting("cheapest", 4),
    *(Setting("cheapest", variants, cases=300) for variants in TARGETS),
    Setting("cheapest", 16, COUNT_MAX),
    *(Setting("best", variants) for variants in (4, 8, 16)),
)


class Outcomes(NamedTuple):
    """Scores of 0 or 1, and dollars, by task and variant."""

    scores: Array
    costs: Array

    def of_tasks(self, rng: np.random.Generator, count: int) -> Outcomes:
        tasks = rng.integers(len(self.scores), size=count)
        return Outcomes(self.scores[tasks], self.costs[tasks])

    def regrets(self, margin: float) -> Array:
        """Returns the points by which each variant misses the bar, or a cheaper one clears it."""
        means, costs = self.scores.mean(0), self.costs.mean(0)
        above = means - means.max() + margin
        is_cheaper = costs[None, :] < CHEAPER_SHARE * costs[:, None]
        return 100 * np.maximum(-above, (above * is_cheaper).max(1))


def recorded(path: Path) -> Outcomes:
    """Reads a benchmark. A missing run fails at its model's mean cost."""
    records = json.loads(gzip.decompress(path.read_bytes()))
    runs = [[task[0][:2] if task else (0, np.nan) for task in row] for row in records.values()]
    scores, costs = np.array(runs, float).T
    return Outcomes(scores, np.where(np.isnan(costs), np.nanmean(costs, 0), costs))


def invented(rng: np.random.Generator) -> Outcomes:
    """Returns a benchmark for the smoke test, whose better variants cost more."""
    skills = np.linspace(0.2, 0.8, 8)
    scores = (rng.random((100, len(skills))) < skills).astype(float)
    return Outcomes(scores, skills * rng.lognormal(size=scores.shape))


def picked(tasks: Outcomes, setting: Setting, rng: np.random.Generator) -> tuple[int, float]:
    """Runs a batch to its end, and returns its choice and its dollars."""
    vary = {"model": [str(number) for number in range(setting.variants)]}
    config = ProcessConfig(
        name="pick",
        account="default",
        command=("agent",),
        count=tasks.scores.size,
        parallel=setting.parallel,
    )
    template = BatchTemplate(config, Path("/"), 0, tasks=TaskTemplate(["model"], vary=vary))
    cursor = BatchCursor.for_steps(())  # The list is random, and needs no shuffle.
    cursor.pick = Pick(goal=setting.goal)
    batch = Batch(template, cursor, MemoryResults())
    scores, costs = tasks.scores.ravel(), tasks.costs.ravel()
    durations = rng.lognormal(size=len(scores)) * (2 - scores)  # Failures take twice as long.
    running: list[tuple[float, int]] = []
    now = dollars = 0.0
    while batch.has_work:
        while batch.has_next:
            index = batch.start_attempt(Spending())
            heappush(running, (now + float(durations[index - 1]), index))
        now, index = heappop(running)
        cost = float(costs[index - 1])
        dollars += cost
        bill = ModelBill(provider="p", model="m", calls=1, cost_microusd=round(cost * 1e6))
        exit_code = 0 if scores[index - 1] else 1
        batch.end_attempt(index, replace(SOLVED, exit_code=exit_code, models=(bill,)))
    assert cursor.pick.choice is not None, "BUG: nothing was picked"
    return cursor.pick.choice, dollars


def chosen(means: Array, costs: Array, margin: float) -> int:
    """Returns the cheapest variant within the margin of the best."""
    return int(np.where(means >= means.max() - margin, costs, np.inf).argmin())


def subset(tasks: Outcomes, size: int, margin: float) -> tuple[int, float]:
    """Runs every variant on the first tasks."""
    costs = tasks.costs[:size].sum(0)
    return chosen(tasks.scores[:size].mean(0), costs, margin), float(costs.sum())


def pilot(tasks: Outcomes, size: int, margin: float) -> tuple[int, float]:
    """Runs a subset, and spends the rest of the cost of `size` tasks on the close variants."""
    first = round(PILOT_SHARE * size)
    choice, spent = subset(tasks, first, margin)
    scores, costs = tasks.scores[:first], tasks.costs[:first].mean(0)
    is_cheaper = costs < costs[choice]
    others = np.where(is_cheaper, scores.mean(0).argmax(), choice)
    leads = scores[:, others] - scores - np.where(is_cheaper, margin, -margin)
    errors = np.sqrt((leads.var(0) + 1 / first) / first)
    is_close = leads.mean(0) < PILOT_ERRORS * errors
    is_close[choice] = False
    if not is_close.any():
        return choice, spent
    kept = np.union1d(np.flatnonzero(is_close), np.append(others[is_close], choice))
    more = round((size - first) * costs.sum() / costs[kept].sum())
    end = min(first + more, len(tasks.scores))
    means, totals = tasks.scores[:end, kept].mean(0), tasks.costs[:end, kept].sum(0)
    return int(kept[chosen(means, totals, margin)]), spent + tasks.costs[first:end, kept].sum()


def one_case(benchmark: Outcomes, setting: Setting, seed: tuple[int, int]) -> Array:
    """Returns the cost and the regret of the pick, then of each subset, then of each pilot.

    The unit of cost is one task under every variant.
    """
    rng = np.random.default_rng([setting.variants, *seed])
    variants = rng.permutation(benchmark.scores.shape[1])[: setting.variants]
    truth = Outcomes(benchmark.scores[:, variants], benchmark.costs[:, variants])
    regrets, unit = truth.regrets(setting.margin), truth.costs.mean(0).sum()
    choice, dollars = picked(truth.of_tasks(rng, TASKS), setting, rng)
    rows = [np.array([dollars / unit, regrets[choice]])]
    lists = [truth.of_tasks(rng, 2 * SUBSET_SIZES[-1]) for _ in range(BASELINE_DRAWS)]
    for rule in (subset, pilot):
        for size in SUBSET_SIZES:
            runs = [rule(tasks, size, setting.margin) for tasks in lists]
            rows.append(np.mean([(cost / unit, regrets[one]) for one, cost in runs], 0))
    return np.array(rows)


def replayed(benchmarks: list[Outcomes], setting: Setting, count: int) -> list[Array]:
    """Runs `count` cases of each benchmark that has enough variants, on all cores."""
    cases: list[Array] = []
    with ProcessPoolExecutor() as pool:
        for number, benchmark in enumerate(benchmarks):
            if benchmark.scores.shape[1] >= setting.variants:
                seeds = [(number, case) for case in range(count)]
                cases += pool.map(partial(one_case, benchmark, setting), seeds, chunksize=10)
    return cases


def cost_at(curve: Array, regret: float) -> float:
    """Interpolates the cost at which a baseline has a mean regret. Outside it, that errs low."""
    logarithms: Array = np.log(curve + 1e-9)
    falling: Array = np.minimum.accumulate(logarithms[:, 1])
    return exp(np.interp(-log(regret + 1e-9), -falling, logarithms[:, 0], left=-np.inf))


def ratios(means: Array) -> tuple[float, float]:
    """Returns the cost of the pick and of the pilot over the subset's, at the pick's regret."""
    cost, regret = means[0]
    subsets, pilots = np.split(means[1:], 2)
    baseline = max(cost_at(subsets, regret), 1)
    return float(cost / baseline), cost_at(pilots, regret) / baseline


def report(setting: Setting, cases: Array, *, has_target: bool) -> None:
    """Emits a setting's figures, with a 95 % bootstrap interval over the cases."""
    rng = np.random.default_rng(0)
    resamples = [cases[rng.integers(len(cases), size=len(cases))].mean(0) for _ in range(RESAMPLES)]
    interval = np.percentile([ratios(means)[0] for means in resamples], [2.5, 97.5])
    ratio, pilot_ratio = ratios(cases.mean(0))
    costs, regrets = cases[:, 0].T
    goal, variants, parallel, _ = setting
    emit(
        f"pick.{goal}.{variants}.parallel_{parallel}",
        ratio,
        "x",
        what=f"`--pick {goal}`, {variants} variants, `--parallel {parallel}`: cost at equal regret",
        target=setting.target if has_target else None,
        more={
            **setting._asdict(),
            "cases": len(cases),
            "interval": interval.round(3).tolist(),
            "pilot": round(pilot_ratio, 3),
            "share_of_table": round(costs.mean() / TASKS, 3),
            "regret_points": round(regrets.mean(), 3),
            "wrong": round((regrets > 0).mean(), 3),
            "wrong_by_2_points": round((regrets > 2).mean(), 3),
        },
    )


def main() -> None:
    """Replays every benchmark in each setting."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").partition("\n")[0])
    add = parser.add_argument
    add("--smoke", action="store_true", help="run briefly, as a smoke test")
    add("--outcomes", type=Path, default=REPOSITORY / ".cache/replays/outcomes", help="the records")
    add("--cases", type=int, help="for each benchmark and setting")
    options = parser.parse_args()
    if options.smoke:
        benchmarks = [invented(np.random.default_rng(0))]
        settings = (Setting("cheapest", 8, cases=3), Setting("best", 4, cases=3))
    else:
        benchmarks = [recorded(path) for path in sorted(options.outcomes.glob("*.json.gz"))]
        settings = SETTINGS
    if not benchmarks:
        parser.error(f"no records in {options.outcomes}; `tools/prepare_replays.py` writes them")
    emit_machine()
    for setting in settings:
        if cases := replayed(benchmarks, setting, options.cases or setting.cases):
            report(setting, np.array(cases), has_target=not options.smoke)
        else:
            note(f"no benchmark has {setting.variants} models")


if __name__ == "__main__":
    main()
