"""Combines a live trial with its earlier runs, and journals its attempts and values."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.race.journal import Ended, Reported
from maxwell.race.ranking import ValueSummary

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.race.result import TrialResult
    from maxwell.race.store import RaceStore, SavedTrial
    from maxwell.race.trial import Trial


class TrialHistory:
    """The values and totals of one trial over all runs of its race."""

    def __init__(
        self, trial: Trial, saved: SavedTrial | None, store: RaceStore | None, sign: int
    ) -> None:
        is_judged = trial.spec.judge is not None
        self.trial: Final = trial
        self.values: Final = saved.values if saved else ValueSummary(is_judged=is_judged)
        self._earlier = saved.result if saved else None
        self._store = store
        self._sign = sign
        self._attempts = saved.result.attempts if saved else 0
        self._start_effort_uj = 0
        self._rents_uj: dict[int, int] = {}
        """The rent of each job, by PID."""
        self.result = self._earlier or self._current()
        """The state at the latest `start`, `refresh` or `end`."""

    def start(self) -> None:
        self._attempts += 1
        self._start_effort_uj = self.trial.progress.effort_uj
        self.values.restart()
        self.refresh()
        if self.result.state != "finished":
            self.result = replace(self.result, state="running")
        if self._store is not None:
            self._store.start(self.result)

    def read(self, scores: Sequence[float] = ()) -> None:
        """Adds a judge's scores, or else the values that the trial has printed."""
        trial = self.trial
        values = trial.reader.take_curve() if trial.spec.judge is None else scores
        self.values.extend(values)
        if values and self._store is not None:
            energy_uj = trial.used_uj + (self._earlier.energy_uj if self._earlier else 0)
            effort_uj = trial.progress.effort_uj - self._start_effort_uj
            self._store.add(
                Reported(trial.name, energy_uj, effort_uj, [self._sign * v for v in values])
            )

    def refresh(self) -> None:
        self.result = self._current()

    def end(self, *, is_repeat: bool = False) -> None:
        """Journals the result of the attempt. A repeat does so only if the result has changed."""
        previous, trial = self.result, self.trial
        self.read()
        self.refresh()
        if self._store is not None and not (is_repeat and self.result == previous):
            needs_score = trial.spec.judge is not None and not trial.is_scored
            self._store.add(Ended(self.result, needs_score))

    def _current(self) -> TrialResult:
        trial, earlier = self.trial, self._earlier
        if trial.job is not None:
            self._rents_uj[trial.job.status.pid] = trial.job.status.rent_credits
        rent_uj = sum(self._rents_uj.values())
        result = self.values.fill(trial.result(), self._sign)
        result = replace(result, rent_uj=rent_uj, attempts=self._attempts, judge=trial.spec.judge)
        if earlier is None:
            return result
        if earlier.state == "finished":  # Only its judge runs, which cannot undo that.
            result = replace(
                result, state="finished", reason="", exit_code=0, cause=earlier.cause, pruned=False
            )
        return replace(
            result,
            energy_uj=earlier.energy_uj + result.energy_uj,
            rent_uj=(earlier.rent_uj or 0) + rent_uj,
            cost_microusd=earlier.cost_microusd + result.cost_microusd,
            pause_count=earlier.pause_count + result.pause_count,
            pauses=result.pauses or earlier.pauses,
        )
