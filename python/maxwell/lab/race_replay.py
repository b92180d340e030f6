"""Replays recorded learning curves under Maxwell's race policy and under its peers.

Every trial is one process: it pays for each start-up, and rent while it exists. Rent follows the
wall clock of a single core, so every resident trial pays rent while any one of them runs. Each
strategy is a function that chooses the steps of a `Search`, whose `used_uj` is then the result.
"""

from __future__ import annotations

import math
from contextlib import closing
from statistics import median
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from maxwell.market.rent import rent_per_second
from maxwell.race.config import RESIDENT_DEFAULT
from maxwell.race.policy import Policy
from maxwell.race.progress import Progress

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Sequence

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

    With `is_one_process`, all trials share one interpreter, which pays start-up only once. A
    target of minus infinity stands for none.
    """

    def __init__(
        self, curves: Sequence[Curve], target: float, *, is_one_process: bool = False
    ) -> None:
        self.curves = curves
        self.steps = [0] * len(curves)
        self.used_uj = 0
        self.best = math.inf
        self.is_reached = False
        self.target = target
        self._is_one_process = is_one_process
        self._rent_per_s: dict[int, int] = {}  # By *resident* trial: one whose process exists.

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
        self.best = min(self.best, curve.values[step])
        self.is_reached |= curve.values[step] <= self.target
        return cpu_uj, curve.values[step]

    @property
    def resident(self) -> int:
        return len(self._rent_per_s)

    def is_done(self, trial: int) -> bool:
        return self.steps[trial] == len(self.curves[trial].values)

    def stop(self, trial: int) -> None:
        """Ends a trial's process, and so its rent."""
        self._rent_per_s.pop(trial, None)

    def losses(self, trial: int) -> Generator[float]:
        """Runs a trial from where it stopped, and yields its values. Closing this stops it."""
        try:
            while not (self.is_reached or self.is_done(trial)):
                yield self.step(trial)[1]
        finally:
            self.stop(trial)


def maxwell_race(
    search: Search,
    *,
    may_pause: bool = True,
    may_restart: bool = True,
    knows_target: bool = True,
    budget_uj: int | None = None,
) -> None:
    """Replays a race on one core: the real `Policy` stops trials and chooses whose turn is next."""
    trials = [Progress() for _ in search.curves]
    policy = Policy(
        trials,
        step_uj=STEP_UJ,
        budget_uj=budget_uj,
        target=search.target if knows_target and math.isfinite(search.target) else None,
        may_pause=may_pause,
        may_restart=may_restart,
    )
    rent_uj_per_s = median(rent_per_second(curve.memory_bytes) for curve in search.curves)
    policy.update_costs(rent_ratio=rent_uj_per_s / (CORE_POWER_MW * 1_000))
    places = RESIDENT_DEFAULT if may_pause else 1  # How many trials may be resident at once.
    while not search.is_reached and (budget_uj is None or search.used_uj < budget_uj):
        for stop in policy.stops(is_full=search.resident >= places):
            search.stop(stop.trial)
        turn = policy.next_turn(may_start=search.resident < places)
        if turn is None:
            return
        if turn.restarts:
            search.steps[turn.trial] = 0
        progress = trials[turn.trial]
        while not (search.is_reached or turn.is_over(progress)):
            cpu_uj, value = search.step(turn.trial)
            policy.record(turn, cpu_uj, [value])
            progress.is_done = progress.has_finished = search.is_done(turn.trial)


def sequential(search: Search) -> None:
    for trial in range(len(search.curves)):
        list(search.losses(trial))


def equal_shares(search: Search) -> None:
    spent_uj = dict.fromkeys(range(len(search.curves)), 0)
    while spent_uj and not search.is_reached:
        trial = min(spent_uj, key=spent_uj.__getitem__)
        spent_uj[trial] += search.step(trial)[0]
        if search.is_done(trial):
            del spent_uj[trial]


def _optuna_study(pruner: Pruner, steps: int) -> optuna.Study:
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


def optuna_search(
    pruner: Pruner, curves: Sequence[Curve], target: float, run: Callable[[int], Generator[float]]
) -> bool:
    """Runs trials in order and lets Optuna stop them early; returns whether one reached `target`.

    If none did, the pruned trials run again without pruning, best first.

    Args:
        curves: the recorded trials, which supply the number of steps.
        run: runs the trial with the given index and yields its losses until it is closed.
    """
    from optuna.trial import TrialState

    study = _optuna_study(pruner, max(len(curve.values) for curve in curves))
    pruned: dict[int, float] = {}
    for trial, curve in enumerate(curves):
        asked, lowest = study.ask(), math.inf
        with closing(run(trial)) as losses:
            for step, loss in enumerate(losses, 1):
                if loss <= target:
                    return True
                lowest = min(lowest, loss)
                asked.report(loss, step)
                if asked.should_prune() and step < len(curve.values):
                    study.tell(asked, state=TrialState.PRUNED)
                    pruned[trial] = lowest
                    break
            else:
                study.tell(asked, lowest)
    for trial in sorted(pruned, key=pruned.__getitem__):
        with closing(run(trial)) as losses:
            if any(loss <= target for loss in losses):
                return True
    return False


def optuna_pruning(pruner: Pruner) -> Callable[[Search], object]:
    """Returns a replay of `optuna_search`.

    Pruned trials resume where they stopped. They pay no rent or second start-up, which favours
    Optuna.
    """
    return lambda search: optuna_search(pruner, search.curves, search.target, search.losses)
