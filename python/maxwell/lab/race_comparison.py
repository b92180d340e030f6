"""Compares the energy that `maxwell race` and its peers need to find a good configuration."""

from __future__ import annotations

import importlib.util
import subprocess
import sys
import tempfile
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from random import Random
from statistics import fmean, geometric_mean
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.client.temporary_node import LocalNode
from maxwell.errors import LabError, NodeError
from maxwell.lab import race_replay
from maxwell.lab.market_experiment_report import Column, Finding, Row
from maxwell.lab.race_replay import CORE_POWER_MW, Curve, Search, optuna_pruning
from maxwell.race.api import run_race
from maxwell.util.install_hints import extra_command

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterator, Sequence

    from maxwell.client.sync import SyncNode

TASKS: Final = ("text", "regression", "routing")
LIVE_TASK: Final = "text"
DRAWN_SHARE: Final = 0.8
"""Each replay draws this share of the recorded configurations, in a random order."""
TARGET_RANK: Final = 3
"""The target is the lowest loss of the third-best configuration."""
HEAVY_STARTUP_UJ: Final = 8_000_000
HEAVY_MEMORY_BYTES: Final = 116 << 20
"""The measured start-up energy and memory of a scikit-learn program."""
LIVE_BUDGET: Final = "100 kJ"
_ENVIRONMENT: Final = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}

MAXWELL: Final = "maxwell race"
ASHA: Final = "Optuna ASHA"
EQUAL: Final = "equal shares"


class Strategy(NamedTuple):
    """One row of the comparison."""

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
    for seed in seeds:
        for task in TASKS:
            on_run(f"recording {task}", seed)
            pool = [record(task, f"{seed}.{n}", steps) for n in range(configurations)]
            count = max(TARGET_RANK, round(DRAWN_SHARE * configurations))
            rng = Random(seed)  # noqa: S311 - reproducible orders
            draws[task] += [rng.sample(pool, count) for _ in range(orders)]
    joules = {
        name: [geometric_mean(_replay(strategy, draw) for draw in draws[task]) for task in TASKS]
        for name, strategy in STRATEGIES.items()
    }
    rows = [Row(name, tuple(values)) for name, values in joules.items()]
    says = [_verdict(joules, EQUAL, 2), _verdict(joules, ASHA, 1)]
    if live:
        on_run("live comparison", seeds[0])
        ours, theirs = map(geometric_mean, zip(*_live(draws[LIVE_TASK][:live]), strict=True))
        for name, value in ((MAXWELL, ours), (ASHA, theirs)):
            rows.append(
                Row(f"live: {name}", tuple(value if t == LIVE_TASK else None for t in TASKS))
            )
        says.append(f"Live, in {live} orders, ASHA needed {theirs / ours:.2f} times the energy.")
    curves = [recording.curve for task in TASKS for draw in draws[task] for recording in draw]
    startup_uj = fmean(curve.startup_uj for curve in curves)
    trial_uj = startup_uj + fmean(sum(curve.step_uj) for curve in curves)
    limits = (
        f"A complete trial costs {trial_uj / 1e6:.1f} J on average, of which start-up is "
        f"{100 * startup_uj / trial_uj:.1f} %. Joules are CPU time at 5 W, plus rent.",
        "The replay switches trials instantly. A live trial overruns its turn by about 100 ms.",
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
        json_says=tuple(says),
        json_limits=limits,
    )


def record(task: str, seed: str, steps: int) -> Recording:
    """Runs one configuration to completion, as a separate process."""
    script = Path(__file__).with_name("race_tasks.py")
    argv = [sys.executable, "-I", str(script), task, seed, str(steps)]
    done = subprocess.run(  # noqa: S603 - runs Maxwell's own script
        argv, env=_ENVIRONMENT, capture_output=True, text=True, check=False
    )
    if done.returncode:
        raise LabError(f"the {task} task failed: {done.stderr.strip()[-500:]}")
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


def _replay(strategy: Strategy, draw: Sequence[Recording]) -> float:
    """Returns the joules that a strategy needs to reach the target."""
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


def _verdict(joules: dict[str, list[float]], peer: str, target: int) -> str:
    ratios = [theirs / ours for theirs, ours in zip(joules[peer], joules[MAXWELL], strict=True)]
    missed = [task for task, ratio in zip(TASKS, ratios, strict=True) if ratio < target]
    listed = ", ".join(f"{ratio:.2f}" for ratio in ratios)
    outcome = f"missed for {' and '.join(missed)}" if missed else "met for every task"
    return f"With {peer}, the tasks need {listed} times the energy. Target {target}: {outcome}."


def _live(draws: Sequence[Sequence[Recording]]) -> Iterator[tuple[float, float]]:
    """Yields the joules that one node billed for a real race, and for a real ASHA search."""
    with tempfile.TemporaryDirectory() as directory:
        config = Path(directory, "node.toml")
        config.write_text(f'[node]\ncells = 1\ncore_power = "{CORE_POWER_MW} mW"\n')
        with LocalNode([str(config), "--budget", "1 MJ"]) as node:
            for draw in draws:
                result = run_race(
                    commands=[recording.argv for recording in draw],
                    budget=LIVE_BUDGET,
                    minimize=r"loss=(\S+)",
                    target=_target(draw),
                    node=node.address.socket,
                    job={"env": _ENVIRONMENT},
                )
                if result.ending != "target":
                    raise LabError(f"the live race ended without its target: {result.ending}")
                yield result.energy_uj / 1e6, _live_asha(node, draw) / 1e6


def _live_asha(node: SyncNode, draw: Sequence[Recording]) -> int:
    """Runs an ASHA search on a node, killing pruned trials; returns the microjoules billed."""
    billed_uj: list[int] = []

    def run(trial: int) -> Generator[float]:
        job = node.submit(draw[trial].argv, env=_ENVIRONMENT, funds="1 kJ", tty=True)
        try:
            yield from (float(line.partition("loss=")[2]) for line in job.logs() if "loss=" in line)
        finally:
            with suppress(NodeError):  # The trial has already exited.
                job.kill()
            billed_uj.append(job.wait().used_uj)

    curves = [recording.curve for recording in draw]
    if not race_replay.optuna_search("asha", curves, _target(draw), run):
        raise LabError("the live ASHA search ended without its target")
    return sum(billed_uj)
