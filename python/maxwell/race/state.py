"""The standings of a live race: its ranking, energy use, warnings and ending."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.race.diagnostics import race_warnings
from maxwell.race.result import Ending, Improvement, RaceResult

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.race.config import RaceConfig
    from maxwell.race.policy import Policy
    from maxwell.race.trial import Trial

IMPROVEMENTS_MAX: Final = 2_000


class RaceState:
    """Collects what the trials of one race report."""

    def __init__(self, config: RaceConfig, trials: Sequence[Trial], policy: Policy) -> None:
        self._config = config
        self._policy = policy
        self.trials: Final = trials
        self.started: Final[list[Trial]] = []
        self.improvements: Final[list[Improvement]] = []
        self.ending: Ending | None = None
        self._warnings: dict[str, str] = {}

    def end(self, ending: Ending) -> None:
        """Sets the ending, unless there is one."""
        self.ending = self.ending or ending

    def warn(self, kind: str, text: str) -> None:
        """Records a warning, unless there is one of this kind."""
        self._warnings.setdefault(kind, text)

    def result(self) -> RaceResult:
        """Returns the current state of the race."""
        config = self._config
        ranking = tuple(trial.result() for trial in sorted(self.trials, key=rank))
        return RaceResult(
            direction="minimize" if config.sign > 0 else "maximize",
            pattern=config.pattern.pattern,
            target=config.target,
            budget_uj=config.budget_uj,
            energy_uj=self.used_uj,
            cost_microusd=sum(trial.cost_microusd for trial in ranking),
            ending=self.ending,
            winner=None if ranking[0].value is None else ranking[0].name,
            trials=ranking,
            improvements=tuple(self.improvements),
            warnings=tuple(self._warnings.values()),
        )

    @property
    def used_uj(self) -> int:
        return sum(trial.used_uj for trial in self.started)

    @property
    def leader(self) -> Trial:
        return min(self.started, key=rank, default=self.trials[0])

    def record(self, trial: Trial, scores: Sequence[float] = ()) -> None:
        """Passes a trial's new effort and values to the policy, and checks the target."""
        assert trial.turn is not None
        config, previous = self._config, self._policy.best
        effort_uj, values = trial.take_progress()
        self._policy.record(trial.turn, effort_uj, [*values, *scores])
        best = self._policy.best
        if best < previous:
            if len(self.improvements) == IMPROVEMENTS_MAX:
                del self.improvements[1::2]
            self.improvements.append(Improvement(self.used_uj, config.sign * best, trial.name))
        if config.target is not None and trial.score <= config.sign * config.target:
            self.ending = "interrupted" if self.ending == "interrupted" else "target"

    def collect_warnings(self) -> None:
        for kind, text in race_warnings(self._config, self.started):
            self.warn(kind, text)
        for trial in self.started:
            for text in trial.job.status.warnings if trial.job else ():
                self.warn(text, f"{trial.name}: {text}")


def rank(trial: Trial) -> tuple[float, bool, bool, int]:
    """Orders trials by value. Among equals, finished trials come first, then cheaper ones."""
    is_queued = not trial.progress.is_started
    return trial.score, not trial.has_succeeded, is_queued, trial.progress.record_uj
