"""The standings of a live race: its ranking, energy use, warnings and ending.

A resumed race has several *runs*, and each start of a trial's command is an *attempt*. `begin`
opens an attempt, `record` adds its values, and `settle` closes it once the trial has ended. Each of
them writes to the journal through the trial's `TrialHistory`. A judged trial's values are the
scores of its judge, and any other's are read from its output. Values are multiplied by the race's
`sign`, so that lower is always better.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.race.diagnostics import race_warnings
from maxwell.race.journal import Ended, Reported
from maxwell.race.program import own_code
from maxwell.race.ranking import ValueSummary, outlier_warning
from maxwell.race.result import Ending, Improvement, RaceResult
from maxwell.race.resume import History
from maxwell.race.sampler import Observation, Sampler

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from maxwell.race.config import RaceConfig
    from maxwell.race.footprint import Footprint
    from maxwell.race.policy import Policy
    from maxwell.race.result import TrialResult
    from maxwell.race.store import RaceStore, SavedTrial
    from maxwell.race.trial import Trial

IMPROVEMENTS_MAX: Final = 2_000
_CONTENTION: Final = re.compile(
    r"in use|EADDRINUSE|out of memory|\bbusy\b|\block(ed)?\b|temporarily unavailable", re.IGNORECASE
)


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
            self._store.start(self.result, self.trial.spec)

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
            self._store.add(Ended(self.result, needs_score, own_code(trial.spec)))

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


class RaceState:
    """Collects what the trials of one race report.

    Attributes:
        started: the trials that this run has started.
    """

    def __init__(
        self,
        config: RaceConfig,
        footprint: Footprint,
        trials: Sequence[Trial],
        policy: Policy,
        history: History | None = None,
        store: RaceStore | None = None,
    ) -> None:
        history = history or History({})
        self._config = config
        self._footprint = footprint
        self._policy = policy
        self.trials: Final = trials
        self.started: Final[list[Trial]] = []
        self.improvements: Final[list[Improvement]] = [*history.improvements]
        self.ending: Ending | None = None
        self._warnings: dict[str, str] = {}
        self._earlier_uj = history.used_uj
        self._histories = {
            trial.name: TrialHistory(trial, history.trials.get(trial.name), store, config.sign)
            for trial in trials
        }
        self._active: dict[str, TrialHistory] = {}  # The trials with an open attempt.
        used = (trial.spec.parameters for trial in trials if trial.spec.parameters)
        self._sampler = config.search and Sampler(config.search, used)
        self._smoothers: dict[str, ValueSummary] = {}
        for number, trial in enumerate(trials):
            if (saved := history.trials.get(trial.name)) is None:
                continue
            if trial.name in history.kept:
                values = self._for_policy(trial, [value for _, value in saved.curve])
                curve = [(uj, value) for (uj, _), value in zip(saved.curve, values, strict=True)]
                trial.last_value = saved.values.last
                policy.restore(number, curve, has_finished=saved.result.state == "finished")
            self._check_values(trial, is_final=saved.result.state == "finished")
        kept = (trial for trial in trials if trial.name in history.kept)
        self._best_kept = sorted(kept, key=self.rank)[:1]  # The best that does not run again.

    def begin(self, trial: Trial) -> None:
        """Opens an attempt, unless one is open. Call this before each turn."""
        if self._sampler is not None and not trial.spec.parameters:
            parameters = self._sampler.propose(self._observations())
            trial.spec = trial.spec.template.fill(trial.spec.number, parameters)
        if trial.name not in self._active:
            self._smoothers.pop(trial.name, None)
            self._active[trial.name] = self._histories[trial.name]
            self._active[trial.name].start()

    def _observations(self) -> Iterator[Observation]:
        for trial in self.trials:
            score = self._histories[trial.name].values.score(self._config.rank_by)
            if math.isfinite(score) or trial.progress.is_done:
                yield Observation(trial.spec.parameters, score)

    def settle(self) -> None:
        """Saves the result of each trial that has ended."""
        for name, history in list(self._active.items()):
            trial = history.trial
            is_judging = trial.judge is not None and not trial.judge.has_exited
            if trial.progress.is_done and not (trial.is_resident or is_judging):
                self._active.pop(name).end()

    def finish(self) -> None:
        """Saves the remaining results and checks the winner, once all trials have stopped."""
        self.settle()
        values = {name: history.values for name, history in self._histories.items()}
        result = self.result()
        if (best := result.best) and best.state == "failed":
            text = f"the best value came from {best.name}, which did not succeed: {best.reason}"
            self.warn("failed", text)
        winner = result.winner if self._config.rank_by == "best" else None
        if winner and (text := outlier_warning(winner, values, self._config.sign)):
            self.warn("outlier", text)
        if text := failure_summary(result.trials, {t.name: t for t in self.trials}):
            self.warn("failures", text)

    def end(self, ending: Ending) -> None:
        """Sets the ending, unless there is one."""
        self.ending = self.ending or ending

    def warn(self, kind: str, text: str) -> None:
        """Records a warning, unless there is one of this kind."""
        self._warnings.setdefault(kind, text)

    def result(self) -> RaceResult:
        config = self._config
        for history in self._active.values():
            history.refresh()
        order = sorted(self.trials, key=self.rank)
        ranking = tuple(self._histories[trial.name].result for trial in order)
        return RaceResult(
            direction="minimize" if config.sign > 0 else "maximize",
            pattern=config.pattern.pattern,
            target=config.target,
            rank_by=config.rank_by,
            budget_uj=config.budget_uj,
            energy_uj=self.used_uj,
            rent_uj=sum(trial.rent_uj or 0 for trial in ranking),
            cost_microusd=sum(trial.cost_microusd for trial in ranking),
            ending=self.ending,
            winner=order[0].name if math.isfinite(self.rank(order[0])[0]) else None,
            trials=ranking,
            improvements=tuple(self.improvements),
            warnings=tuple(self._warnings.values()),
            failure_summary=self._warnings.get("failures"),
            footprint=self._footprint,
        )

    @property
    def used_uj(self) -> int:
        return self._earlier_uj + sum(trial.used_uj for trial in self.started)

    @property
    def leader(self) -> Trial:
        return min([*self._best_kept, *self.started], key=self.rank, default=self.trials[0])

    def record(self, trial: Trial, scores: Sequence[float] = ()) -> None:
        """Passes a trial's new effort and values to the policy, and checks the target."""
        assert trial.turn is not None
        effort_uj, values = trial.take_progress()
        self._policy.record(trial.turn, effort_uj, self._for_policy(trial, [*values, *scores]))
        history = self._histories[trial.name]
        history.read(scores)
        if trial.name not in self._active:
            history.end(is_repeat=True)
        self._check_values(trial, is_final=trial.has_succeeded)

    def _for_policy(self, trial: Trial, values: list[float]) -> list[float]:
        """Hides outliers from the policy if they cannot win, so that it stops no trial for them."""
        if self._config.rank_by == "best" or trial.spec.judge is not None:
            return values
        return list(map(self._smoothers.setdefault(trial.name, ValueSummary()).smooth, values))

    def rank(self, trial: Trial) -> tuple[float, bool, bool, int]:
        """Orders trials by the chosen value, then finished ones first, then cheaper ones."""
        history = self._histories[trial.name]
        score, state = history.values.score(self._config.rank_by), history.result.state
        return score, state != "finished", state == "queued", trial.progress.record_uj

    def _check_values(self, trial: Trial, *, is_final: bool) -> None:
        config, values = self._config, self._histories[trial.name].values
        previous = config.sign * self.improvements[-1].value if self.improvements else math.inf
        if (best := values.best) < previous:
            if len(self.improvements) == IMPROVEMENTS_MAX:
                del self.improvements[1::2]
            self.improvements.append(Improvement(self.used_uj, config.sign * best, trial.name))
        if config.target is None or values.score(config.rank_by) > config.sign * config.target:
            return
        if config.rank_by != "median" or values.is_settled or is_final:
            self.ending = "interrupted" if self.ending == "interrupted" else "target"

    def collect_warnings(self) -> None:
        if self.improvements:
            self._warnings.pop("no match", None)
        for kind, text in race_warnings(self._config, self.started):
            self.warn(kind, text)
        for trial in self.started:
            for text in trial.job.status.warnings if trial.job else ():
                self.warn(text, f"{trial.name}: {text}")


def failure_summary(results: Sequence[TrialResult], trials: Mapping[str, Trial]) -> str | None:
    """Returns a message if most started trials failed, or any seems to have lacked a resource."""
    started = [result for result in results if result.state != "queued"]
    failed = [result for result in started if result.state == "failed"]
    errors = {result.name: trials[result.name].error_line or result.reason for result in failed}
    crowded = {r.name for r in failed if r.value is None and trials[r.name].started_beside_others}
    contended = {name for name in crowded if _CONTENTION.search(errors[name])}
    if 2 * len(failed) <= len(started):
        errors = {name: error for name, error in errors.items() if name in contended}
    if not errors:
        return None
    ((error, count),) = Counter(errors.values()).most_common(1)
    names = [name for name in errors if errors[name] == error]
    who = names[0] if count == 1 else f"{names[0]} and {count - 1:,} more"
    text = f"{len(failed):,} of {len(started):,} started trials failed"
    has_value = any(result.value is not None for result in started)
    if has_value:
        text += ", so the winner may not be the best"
    text += f"; {who}: {error}"
    named = set(names)
    is_bad_value = not _CONTENTION.search(error) and all(
        _quotes_a_value(error, result.parameters) for result in failed if result.name in named
    )
    if has_value and crowded.issuperset(names) and not is_bad_value:
        text += (
            "; other trials were paused or running, and a paused trial keeps its devices, ports "
            "and locks: if trials cannot share them, use --exclusive with --parallel 1, or --gpus"
        )
    return text


def _quotes_a_value(error: str, parameters: Mapping[str, str]) -> bool:
    """Requires quotation marks, because a value such as 1 appears in unrelated errors."""
    return any(
        re.search(f"['\"`‘]{re.escape(value)}['\"`’]", error) for value in parameters.values()
    )
