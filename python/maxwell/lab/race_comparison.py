"""Compares the energy that `maxwell race` and its peers need to find a good configuration.

A *configuration* is a training program of `race_tasks` with random hyperparameters. Each runs once,
to record its *curve*: the energy and loss of every step. A *draw*, or *order*, is a shuffled sample
of one task's recordings. Every strategy replays every draw until it reaches the target loss, and
its row shows the geometric mean of the joules. `_live` runs a few draws again with real processes.

The "one process" row imports NumPy only once, and the "8 J start-up" rows use scikit-learn's
start-up cost and memory. "Live" rows count the trials' CPU time and rent, and "own CPU" adds every
other process.
"""

from __future__ import annotations

import importlib.util
import math
import subprocess
import sys
from functools import partial
from itertools import pairwise
from pathlib import Path
from random import Random
from statistics import fmean, geometric_mean
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.errors import LabError
from maxwell.lab import race_replay
from maxwell.lab.confidence import half_width
from maxwell.lab.market_experiment_report import Column, Finding, Row, format_figure
from maxwell.lab.race_live import measure, pinned_workers
from maxwell.lab.race_live_main import ENVIRONMENT, Plan, Side
from maxwell.lab.race_replay import CORE_POWER_MW, Curve, Search, optuna_pruning
from maxwell.util.install_hints import extra_command

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from concurrent.futures import Executor

TASKS: Final = ("text", "regression", "routing")
LIVE_TASK: Final = "text"
DRAWN_SHARE: Final = 0.8
"""Each replay draws this share of the recorded configurations, in a random order."""
TARGET_RANK: Final = 3
"""The target is the lowest loss of the third-best configuration."""
HEAVY_STARTUP_UJ: Final = 8_000_000
HEAVY_MEMORY_BYTES: Final = 116 << 20
"""The measured start-up energy and memory of a scikit-learn program."""

MAXWELL: Final = "maxwell race"
ASHA: Final = "Optuna ASHA"
EQUAL: Final = "equal shares"
SIDES: Final[dict[str, Side]] = {MAXWELL: "maxwell", ASHA: "optuna"}


class Strategy(NamedTuple):
    """One row of the comparison. If `is_heavy`, its trials have scikit-learn's start-up cost."""

    run: Callable[[Search], object]
    is_one_process: bool = False
    is_heavy: bool = False


STRATEGIES: Final = {
    MAXWELL: Strategy(race_replay.maxwell_race),
    ASHA: Strategy(optuna_pruning("asha")),
    "Optuna Hyperband": Strategy(optuna_pruning("hyperband")),
    "Optuna median": Strategy(optuna_pruning("median")),
    "sequential": Strategy(race_replay.sequential),
    EQUAL: Strategy(race_replay.equal_shares),
    f"{ASHA}, one process": Strategy(optuna_pruning("asha"), is_one_process=True),
    f"8 J start-up: {MAXWELL}": Strategy(race_replay.maxwell_race, is_heavy=True),
    f"8 J start-up: {ASHA}": Strategy(optuna_pruning("asha"), is_heavy=True),
    "8 J start-up: sequential": Strategy(race_replay.sequential, is_heavy=True),
}


class Recording(NamedTuple):
    """A configuration of a task, and the curve that it produced."""

    argv: list[str]
    curve: Curve


def compare(
    seeds: Sequence[int],
    *,
    on_run: Callable[[str, int], None],
    configurations: int,
    steps: int,
    orders: int,
    live: int,
) -> Finding:
    """Records each task's curves for each seed, and replays them in `orders` random orders.

    The first `live` orders of one task also run for real, under `maxwell race` and Optuna's ASHA.

    Raises:
        LabError: Optuna is not installed, or a trial failed.
    """
    if importlib.util.find_spec("optuna") is None:
        raise LabError("this experiment requires Optuna", hint=f"run `{extra_command('lab')}`")
    draws: dict[str, list[list[Recording]]] = {task: [] for task in TASKS}
    count = max(TARGET_RANK, round(DRAWN_SHARE * configurations))
    with pinned_workers() as workers:
        for seed in seeds:
            for task in TASKS:
                on_run(f"recording {task}", seed)
                names = [f"{seed}.{n}" for n in range(configurations)]
                pool = list(workers.map(partial(record, task, steps=steps), names))
                rng = Random(seed)  # noqa: S311 - reproducible orders
                draws[task] += [rng.sample(pool, count) for _ in range(orders)]
        on_run("replay", seeds[0])
        joules = {
            name: {task: list(workers.map(partial(_replay, name), draws[task])) for task in TASKS}
            for name in STRATEGIES
        }
        rows = [_row(name, samples) for name, samples in joules.items()]
        says = [_verdict(joules, EQUAL, 2), _verdict(joules, ASHA, 1)]
        if live:
            on_run("live comparison", seeds[0])
            replayed = {name: joules[name][LIVE_TASK][:live] for name in SIDES}
            live_rows, live_says = _live(workers, draws[LIVE_TASK][:live], replayed)
            rows += live_rows
            says += live_says
    curves = [recording.curve for task in TASKS for draw in draws[task] for recording in draw]
    startup_uj = fmean(curve.startup_uj for curve in curves)
    trial_uj = startup_uj + fmean(sum(curve.step_uj) for curve in curves)
    limits = (
        f"A complete trial costs {trial_uj / 1e6:.1f} J on average, of which start-up is "
        f"{100 * startup_uj / trial_uj:.1f} %. Joules are CPU time at 5 W, plus rent.",
        "The replay switches trials instantly. A live trial runs until it is paused or killed.",
        "All orders of a task share the same recorded curves, and say nothing about other tasks.",
        "Configurations are drawn at random, and one trial runs at a time. Optuna's adaptive "
        "samplers are not used.",
    )
    return Finding(
        experiment="race",
        columns=tuple(Column(f"{task} (J)", ".1f", drawn=True) for task in TASKS),
        rows=tuple(rows),
        says=tuple(says),
        limits=limits,
    )


def record(task: str, seed: str, steps: int) -> Recording:
    """Runs one configuration to completion, as a separate process."""
    script = Path(__file__).with_name("race_tasks.py")
    argv = [sys.executable, "-I", "-u", str(script), task, seed, str(steps)]
    done = subprocess.run(  # noqa: S603 - runs Maxwell's own script
        argv, env=ENVIRONMENT, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise LabError(f"the {task} task failed: {done.stderr.strip()[-500:]}")
    # Each line is `CPU_NS MEMORY_BYTES loss=LOSS`. The first follows start-up, and has no loss.
    lines = [line.split() for line in done.stdout.splitlines()]
    used_uj = [int(fields[0]) * CORE_POWER_MW // 1_000_000 for fields in lines]
    curve = Curve(
        startup_uj=used_uj[0],
        memory_bytes=int(lines[-1][1]),
        step_uj=[after - before for before, after in pairwise(used_uj)],
        values=[float(fields[2].removeprefix("loss=")) for fields in lines[1:]],
    )
    return Recording(argv, curve)


def _target(draw: Sequence[Recording]) -> float:
    return sorted(recording.curve.best for recording in draw)[TARGET_RANK - 1]


def _replay(name: str, draw: Sequence[Recording]) -> float:
    """Returns the joules that a strategy needs to reach the target."""
    strategy = STRATEGIES[name]
    curves = [recording.curve for recording in draw]
    if strategy.is_heavy:
        curves = [
            curve._replace(startup_uj=HEAVY_STARTUP_UJ, memory_bytes=HEAVY_MEMORY_BYTES)
            for curve in curves
        ]
    search = Search(curves, _target(draw), is_one_process=strategy.is_one_process)
    strategy.run(search)
    assert search.is_reached, "BUG: every strategy eventually runs every step"
    return search.used_uj / 1e6


def geometric_interval(values: Sequence[float]) -> tuple[float, float] | None:
    """Returns the 95 % confidence interval of the geometric mean; None for fewer than 2 values."""
    if len(values) < 2:
        return None
    factor = math.exp(half_width([math.log(value) for value in values]))
    return geometric_mean(values) / factor, geometric_mean(values) * factor


def _row(name: str, joules: dict[str, list[float]]) -> Row:
    """Summarizes the joules of each order, given by task."""
    samples = [joules.get(task, []) for task in TASKS]
    means = tuple(geometric_mean(values) if values else None for values in samples)
    return Row(name, means, tuple(map(geometric_interval, samples)))


def _verdict(joules: dict[str, dict[str, list[float]]], peer: str, target: int) -> str:
    """Says for which tasks `peer` needs less than `target` times the energy of Maxwell's race."""
    ratios = [geometric_mean(joules[peer][t]) / geometric_mean(joules[MAXWELL][t]) for t in TASKS]
    missed = [task for task, ratio in zip(TASKS, ratios, strict=True) if ratio < target]
    listed = ", ".join(f"{ratio:.2f}" for ratio in ratios)
    outcome = f"missed for {' and '.join(missed)}" if missed else "met for every task"
    return f"With {peer}, the tasks need {listed} times the energy. Target {target}: {outcome}."


def _live(
    workers: Executor, draws: Sequence[Sequence[Recording]], replayed: dict[str, list[float]]
) -> tuple[list[Row], list[str]]:
    """Runs each order under both tools; returns the rows and the conclusions."""
    # These searches end at their first value, to show the fixed cost. The first round fills caches.
    shortest = [_plan(side, draws[0], sys.float_info.max) for side in SIDES.values()]
    list(workers.map(measure, shortest))
    fixed = list(workers.map(measure, shortest))
    plans = [_plan(side, draw, _target(draw)) for draw in draws for side in SIDES.values()]
    measured = list(workers.map(measure, plans))
    costs = {name: measured[place :: len(SIDES)] for place, name in enumerate(SIDES)}
    groups = {
        "same orders replayed": replayed,
        "live": {name: [cost.trials_uj / 1e6 for cost in costs[name]] for name in SIDES},
        "live with own CPU": {
            name: [(cost.trials_uj + cost.own_uj) / 1e6 for cost in costs[name]] for name in SIDES
        },
    }
    rows = [
        _row(f"{group}: {name}", {LIVE_TASK: joules[name]})
        for group, joules in groups.items()
        for name in SIDES
    ]
    ratios = {
        group: [theirs / ours for theirs, ours in zip(joules[ASHA], joules[MAXWELL], strict=True)]
        for group, joules in groups.items()
    }
    paired = "; ".join(
        f"{format_figure(geometric_mean(values), '.2f', geometric_interval(values))} {group}"
        for group, values in ratios.items()
    )
    says = [
        f"Live, in {len(draws)} orders, ASHA needed {geometric_mean(ratios['live']):.2f} times "
        "the energy.",
        f"ASHA's energy divided by the race's, paired by order: {paired}.",
    ]
    says += [
        f"Live, {name} reached {sum(cost.is_reached for cost in costs[name])} of {len(draws)} "
        f"targets. Its own CPU time cost {fmean(cost.own_uj for cost in costs[name]) / 1e6:.1f} J "
        f"per search, and {least.own_uj / 1e6:.1f} J in a search that ends at its first value."
        for name, least in zip(SIDES, fixed, strict=True)
    ]
    return rows, says


def _plan(side: Side, draw: Sequence[Recording], target: float) -> Plan:
    commands = [recording.argv for recording in draw]
    memory_bytes = [recording.curve.memory_bytes for recording in draw]
    return Plan(side, commands, memory_bytes, len(draw[0].curve.values), target)
