"""Replays recorded learning curves under Maxwell's race policy and under its peers.

Every trial is one process: it pays its start-up once, and rent while it exists. Rent follows the
wall clock of a single core.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from maxwell.race.policy import Policy
from maxwell.race.progress import Progress
from maxwell.rent import rent_per_second

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    import optuna

CORE_POWER_MW: Final = 5_000
STEP_UJ: Final = 5_000_000
Pruner = Literal["asha", "hyperband", "median"]


class Curve(NamedTuple):
    """One complete trial."""

    startup_uj: int
    memory_bytes: int
    step_uj: Sequence[int]
    """The energy of each step, excluding start-up."""
    values: Sequence[float]
    """The loss after each step."""

    @property
    def best(self) -> float:
        return min((value for value in self.values if math.isfinite(value)), default=math.inf)


class Search:
    """Runs steps of recorded curves and totals their energy until one reaches `target`.

    With `is_one_process`, all trials share one interpreter, which pays start-up only once.
    """

    def __init__(
        self, curves: Sequence[Curve], target: float, *, is_one_process: bool = False
    ) -> None:
        self.curves = curves
        self.steps = [0] * len(curves)
        self.used_uj = 0
        self.is_reached = False
        self._target = target
        self._is_one_process = is_one_process
        self._rent_per_s: dict[int, int] = {}

    def step(self, trial: int) -> tuple[int, float]:
        """Runs a trial until its next value; returns the CPU energy of the step and the value."""
        curve, step = self.curves[trial], self.steps[trial]
        cpu_uj = curve.step_uj[step]
        if step == 0 and not (self._is_one_process and self.used_uj):
            cpu_uj += curve.startup_uj
        self._rent_per_s[trial] = rent_per_second(curve.memory_bytes)
        self.used_uj += cpu_uj + sum(self._rent_per_s.values()) * cpu_uj // (CORE_POWER_MW * 1_000)
        self.steps[trial] += 1
        if self.is_done(trial):
            self.stop(trial)
        self.is_reached |= curve.values[step] <= self._target
        return cpu_uj, curve.values[step]

    def is_done(self, trial: int) -> bool:
        return self.steps[trial] == len(self.curves[trial].values)

    def stop(self, trial: int) -> None:
        """Ends a trial's process, and so its rent."""
        self._rent_per_s.pop(trial, None)

    def finish(self, trial: int) -> None:
        while not (self.is_reached or self.is_done(trial)):
            self.step(trial)


def maxwell_race(search: Search) -> None:
    trials = [Progress() for _ in search.curves]
    policy = Policy(trials, step_uj=STEP_UJ)
    while not search.is_reached and (turn := policy.next_turn()):
        progress = trials[turn.trial]
        while not (search.is_reached or turn.is_over(progress)):
            cpu_uj, value = search.step(turn.trial)
            policy.record(turn, cpu_uj, [value])
            progress.is_done = search.is_done(turn.trial)


def sequential(search: Search) -> None:
    for trial in range(len(search.curves)):
        search.finish(trial)


def equal_shares(search: Search) -> None:
    spent_uj = dict.fromkeys(range(len(search.curves)), 0)
    while spent_uj and not search.is_reached:
        trial = min(spent_uj, key=spent_uj.__getitem__)
        spent_uj[trial] += search.step(trial)[0]
        if search.is_done(trial):
            del spent_uj[trial]


def optuna_study(pruner: Pruner, steps: int) -> optuna.Study:
    """Returns a study whose pruner has the settings that did best on the tuning tasks."""
    import optuna

    optuna.logging.set_verbosity(optuna.logging.ERROR)
    pruners = optuna.pruners
    chosen = {
        "asha": pruners.SuccessiveHalvingPruner(min_resource=3, reduction_factor=2),
        "hyperband": pruners.HyperbandPruner(
            min_resource=1, max_resource=steps, reduction_factor=4
        ),
        "median": pruners.MedianPruner(n_startup_trials=5),
    }[pruner]
    sampler = optuna.samplers.RandomSampler(0)
    return optuna.create_study(study_name="race", sampler=sampler, pruner=chosen)


def optuna_pruning(pruner: Pruner) -> Callable[[Search], None]:
    """Returns a search that runs trials in order and lets Optuna stop them early.

    If that misses the target, pruned trials resume where they stopped, best first. They pay no rent
    or second start-up, which favours Optuna.
    """

    def run(search: Search) -> None:
        from optuna.trial import TrialState

        study = optuna_study(pruner, max(len(curve.values) for curve in search.curves))
        lowest: dict[int, float] = {}
        for trial in range(len(search.curves)):
            asked, is_pruned, lowest[trial] = study.ask(), False, math.inf
            while not (is_pruned or search.is_done(trial)):
                value = search.step(trial)[1]
                if search.is_reached:
                    return
                lowest[trial] = min(lowest[trial], value)
                asked.report(value, search.steps[trial])
                is_pruned = asked.should_prune()
            search.stop(trial)
            if search.is_done(trial):
                study.tell(asked, lowest[trial])
            else:
                study.tell(asked, state=TrialState.PRUNED)
        for trial in sorted(lowest, key=lowest.__getitem__):
            search.finish(trial)

    return run
