"""Decides which trials of a race run, pause and stop. Live races and replays share it.

The trial with the highest score runs. A new trial starts when all others score less than it would,
and a paused trial stops when its rent outweighs its chance. See docs/reference/races.md.

The scores are:

    started trial:  −min(7, ln(1 + gap / gain)) − 6 τ ln(2 q) − ½ ln(effort / entry)
    new trial:      −3 + 2 τ − ln(min(64, trials started)), halved without a target

- `gap`: Distance to the target. Without one, to the best median of three successive values, which
  one outlier cannot set.
- `gain`: Improvement during the later half of the trial's effort. It falls to zero if the trial
  hangs.
- `q`: The trial's quantile among all trials after equally many values; 0 is best.
- `τ`: Kendall's correlation between values and those four times as late, learnt during the race
  from a prior of 0.5.
- `effort`: Energy of computation, model calls and the judge since the first value. A turn counts as
  at least 0.5 W, so a sleeping trial cannot hold its slot.
- `entry`: Median energy of start-up and two values, after which a trial has *warmed up*.

A further slot runs a trial that scores at least as a new one would, or within ln 10 of the best
running trial.

A trial moves from `_queued` to `_live`, and may pass once through `_stopped` back to `_live`. Its
`position` counts the values of its current run, and its `earlier_reports` those before a restart.
"""

from __future__ import annotations

import math
from bisect import insort
from collections import deque
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from maxwell.race.progress import WARM_UP_REPORTS
from maxwell.race.standings import Standings

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Sequence

    from maxwell.race.progress import Progress

TURN_DIVISOR: Final = 4
"""A turn adds about a quarter to a trial's effort."""
NEGLECT_RATIO: Final = 6
"""A trial runs regardless of its score once the mean trial has had this multiple of its effort."""
ADMISSION_NEGLECT_RATIO: Final = 24
"""The same for a trial that has to start first."""
SPARE_SLOT_SCORE_GAP: Final = math.log(10)
"""A further slot runs a trial that is at least a tenth as promising as the top trial."""
CATCH_UP_WINDOWS: Final = 10
"""A trial is stalled if repeating its recent gain would not reach the best value within this
many repeats, or within the length of the longest complete trial."""
SILENT_ALLOWANCE_RATIO: Final = 4
"""A trial's warm-up ends after this multiple of the median warm-up effort, even without values."""
RENT_ALLOWANCE_RATIO: Final = 4
"""A paused trial with the top score may pay this multiple of its effort in rent."""
CROWDED_RENT_RATIO: Final = 0.5
"""Trials that may yet win wait for as long as all rent is below this share of the effort."""
SLOW_START_BUDGET_DIVISOR: Final = 10
"""A tenth of the budget may go to running weak trials halfway, in case they start slowly."""
RESTART_PENALTY: Final = 3.0  # Lowers the score of a stopped trial, which must repeat its work.
_DOUBLINGS_MAX: Final = 40


class Turn(NamedTuple):
    """Permission for a trial to run until it reaches either limit."""

    trial: int
    purpose: Literal["improve", "explore"]
    until_reports: int
    until_uj: int
    restarts: bool = False
    """Whether the trial was stopped, and its command has to run again."""

    def is_over(self, progress: Progress) -> bool:
        return (
            progress.is_done
            or progress.reports >= self.until_reports
            or progress.effort_uj >= self.until_uj
        )


class Stop(NamedTuple):
    """A decision to end a trial's process."""

    trial: int
    reason: str


class Policy:
    """Allocates turns to trials, which are identified by their position in `trials`.

    Args:
        trials: the progress of every trial, in the order in which they should start.
        step_uj: the shortest effort after which a turn without a new value ends.
        budget_uj: the race's budget. Without one, nothing is set aside for slow starters.
        target: the value that ends the race.
        min_reports: the number of values before which no trial is stopped.
        may_pause: whether trials can wait. If not, each either runs or stops.
        may_restart: whether a stopped trial can run once more while `target` is unmet.
        is_judged: whether values come from a judge, and so improve in few large steps.
    """

    def __init__(
        self,
        trials: Sequence[Progress],
        *,
        step_uj: int,
        budget_uj: int | None = None,
        target: float | None = None,
        min_reports: int = 0,
        may_pause: bool = True,
        may_restart: bool = False,
        is_judged: bool = False,
    ) -> None:
        self._trials = trials
        self._step_uj = step_uj
        self._share_uj = None if budget_uj is None else budget_uj // max(1, len(trials))
        self._has_target = target is not None
        self._min_reports = min_reports
        self._may_pause = may_pause
        self._may_restart = may_restart and self._has_target
        self._is_judged = is_judged
        self._standings = Standings(target)
        self._queued = deque(range(len(trials)))
        self._live: dict[int, int] = {}
        """For each resident trial, the race's total effort when it last ran."""
        self._stopped: list[int] = []
        """The trials that may restart. Once none is queued, the most promising is last."""
        self._lengths: list[int] = []
        """The sorted numbers of values that complete trials reported."""
        self._total_uj = 0
        self._rent_ratio = 0.0

    @property
    def best(self) -> float:
        """The lowest value that any trial has reported."""
        return self._standings.best

    @property
    def has_queued(self) -> bool:
        return bool(self._queued)

    def record(self, turn: Turn, effort_uj: int, values: Sequence[float] = ()) -> None:
        """Records effort that a trial spent during a turn, and the values that it reported."""
        self._standings.advance(self._trials[turn.trial], effort_uj, values)
        self._total_uj += effort_uj
        if effort_uj and turn.trial in self._live:
            self._live[turn.trial] = self._total_uj

    def restore(
        self, number: int, curve: Iterable[tuple[int, float]], *, has_finished: bool
    ) -> None:
        """Learns from a trial of an earlier run, given each value's cumulative effort."""
        progress = self._trials[number]
        for at_uj, value in curve:
            self._standings.advance(progress, max(0, at_uj - progress.effort_uj), [value])
        progress.is_started = progress.is_done = True
        progress.has_finished = has_finished
        self._queued.remove(number)
        self._total_uj += progress.effort_uj
        self._live[number] = self._total_uj

    def update_costs(self, *, rent_ratio: float) -> None:
        """Sets the rent that one resident trial pays for each joule of the race's effort."""
        self._rent_ratio = rent_ratio

    def is_stalled(self, number: int) -> bool:
        """Returns whether a trial has warmed up and is unlikely to improve the best value."""
        progress = self._trials[number]
        if not progress.is_warmed_up:
            return math.isfinite(self.best) and self._is_silent(progress)
        windows = CATCH_UP_WINDOWS
        if self._lengths and 0 < progress.position < self._lengths[-1]:
            windows = min(windows, 2 * (self._lengths[-1] / progress.position - 1))
        return progress.windows_to(self._standings.confirmed) > windows

    # Turns.

    def next_turn(
        self, running: Collection[int] = (), *, idle: Collection[int] = (), may_start: bool = True
    ) -> Turn | None:
        """Returns the next turn, or None if no further trial is worth running now.

        Args:
            running: the trials whose turns are in progress.
            idle: those of them that have been asleep for long. They do not hold back other trials.
            may_start: whether there is room for another resident trial.
        """
        scores = self._scores(may_start=may_start)
        waiting = [number for number in scores if number not in running]
        active = [number for number in self._live if number in running and number not in idle]
        if not waiting:
            return None
        if not self._may_pause:
            return self._turn(waiting[0], "improve")
        if not math.isfinite(self.best):
            return self._blind_turn(waiting, active)
        if (due := self._due(waiting)) is not None:
            return self._turn(due, "explore")
        choice = max(waiting, key=scores.__getitem__)
        top = max((scores[n] for n in active if self._trials[n].is_warmed_up), default=-math.inf)
        if scores[choice] >= min(top - SPARE_SLOT_SCORE_GAP, self._admission_score):
            is_improving = choice in self._live and not self.is_stalled(choice)
            return self._turn(choice, "improve" if is_improving else "explore")
        return None

    def _scores(self, *, may_start: bool) -> dict[int, float]:
        """Retires exited trials. Scores the resident ones, then the one that would start next."""
        for number in [number for number in self._live if self._trials[number].is_done]:
            del self._live[number]
            progress = self._trials[number]
            # A trial that never improved says nothing about how long a result takes.
            if progress.has_finished and progress.has_improved:
                insort(self._lengths, progress.position)
        scores = {number: self._score(number) for number in self._live}
        while self._stopped and self._trials[self._stopped[-1]].has_finished:
            self._stopped.pop()  # It reached its end before the signal did.
        if may_start and self._queued:
            scores[self._queued[0]] = self._admission_score
        elif may_start and self._stopped:
            scores[self._stopped[-1]] = self._score(self._stopped[-1]) - RESTART_PENALTY
        return scores

    def _score(self, number: int) -> float:
        return self._standings.score(self._trials[number])

    @property
    def _started(self) -> int:
        return len(self._trials) - len(self._queued)

    @property
    def _admission_score(self) -> float:
        return self._standings.admission_score(self._started)

    def _blind_turn(self, waiting: Sequence[int], active: Sequence[int]) -> Turn | None:
        """Chooses a turn while no trial has a value.

        Each gets half the effort of the one before. Equal shares might never reach a costly value.
        """
        order = {n: min(place, _DOUBLINGS_MAX) for place, n in enumerate(self._live)}

        def service_uj(number: int) -> int:
            effort_uj = max(self._trials[number].effort_uj, self._step_uj)
            return effort_uj << order.get(number, len(order))

        choice = min(waiting, key=service_uj)
        if active and service_uj(choice) > 2 * min(map(service_uj, active)):
            return None
        return self._turn(choice, "explore")

    def _due(self, waiting: Sequence[int]) -> int | None:
        """Returns a trial that must run whatever its score: it is untested, slow or neglected."""
        for number in waiting:
            progress = self._trials[number]
            if number in self._live and not self._is_silent(progress):
                is_owed = bool(self._lengths) and self._may_start_slowly(progress)
                if is_owed or self._is_untested(progress):
                    return number
        for number in waiting:
            effort_uj = max(self._trials[number].effort_uj, self._standings.warm_up_uj)
            ratio = NEGLECT_RATIO if number in self._live else ADMISSION_NEGLECT_RATIO
            if ratio * effort_uj * self._started < self._total_uj:  # It has been neglected.
                return number
        return None

    def _turn(self, number: int, purpose: Literal["improve", "explore"]) -> Turn:
        progress = self._trials[number]
        restarts = progress.is_started and number not in self._live
        if restarts:
            self._stopped.pop()
            progress.restart()
        elif not progress.is_started:
            progress.is_started = True
            self._queued.popleft()
            if not self._queued:
                self._stopped.sort(key=self._score)
        self._live[number] = self._total_uj
        until_uj = progress.effort_uj + max(self._step_uj, progress.effort_uj // TURN_DIVISOR)
        reports = max(WARM_UP_REPORTS, progress.reports + 1 + progress.position // TURN_DIVISOR)
        return Turn(number, purpose, reports, until_uj, restarts)

    # Minimum effort before a trial can be stopped.

    def _is_silent(self, progress: Progress) -> bool:
        """Returns whether a trial's next value is long overdue."""
        usual_uj = max(
            self._standings.warm_up_uj, progress.last_report_uj // (progress.reports or 1)
        )
        allowance_uj = max(self._step_uj, SILENT_ALLOWANCE_RATIO * usual_uj)
        return progress.effort_uj - progress.last_report_uj >= allowance_uj

    def _is_untested(self, progress: Progress) -> bool:
        """Returns whether a trial has too few values, or has done little beyond starting up."""
        reports = max(WARM_UP_REPORTS, self._min_reports, 2 * progress.earlier_reports)
        work_uj = progress.effort_uj - progress.first_report_uj
        return progress.position < reports or TURN_DIVISOR * work_uj < progress.first_report_uj

    def _may_start_slowly(self, progress: Progress) -> bool:
        """Returns whether a trial is short of halfway, and the budget can take it further."""
        lengths = self._lengths
        if self._may_restart or (lengths and 2 * progress.position > lengths[len(lengths) // 2]):
            return False
        divisor = 1 if self._is_judged else SLOW_START_BUDGET_DIVISOR
        return math.isfinite(progress.best) and divisor * progress.effort_uj < (self._share_uj or 0)

    def _leads(self, progress: Progress) -> bool:
        standings = self._standings
        return progress is standings.leader or progress.best < standings.confirmed

    # Stops.

    def stops(self, running: Collection[int] = (), *, is_full: bool = False) -> list[Stop]:
        """Marks the trials that should end as done, and returns them. Call it before each turn.

        Waiting trials with at least `min_reports` values are examined, lowest score first. A beaten
        one always stops. Without pausing, the only other reason is a better successor. With it, the
        trial that runs next (`choice`), leaders and restarted trials stay. Of the rest, a stalled
        one makes room if none has stopped yet, and any other stops if its rent is too high.

        Args:
            running: the trials whose turns are in progress, which are never stopped.
            is_full: whether a trial has to end before another can start.
        """
        scores = self._scores(may_start=True)
        waiting = [number for number in scores if number not in running]
        if not waiting:
            return []
        due, top = self._due(waiting), max(scores.values())
        choice = max(waiting, key=scores.__getitem__) if due is None else due
        # The score of the trial that would start next, which `_scores` lists last.
        successor = -math.inf if waiting[-1] in self._live else scores[waiting[-1]]
        needs_room = is_full and choice not in self._live
        stops: list[Stop] = []
        for number in sorted(filter(self._live.__contains__, waiting), key=scores.__getitem__):
            progress, score = self._trials[number], scores[number]
            if progress.reports < self._min_reports:
                continue
            if self._is_beaten(number, score):
                reason = "it was not on course to beat the best trial, which has exited"
            elif not self._may_pause:
                if score >= successor or not self._may_displace(progress):
                    continue
                reason = "another trial was more promising, and needed its place"
            elif number == choice or self._leads(progress) or progress.earlier_reports:
                continue
            elif needs_room and not stops and self.is_stalled(number):
                reason = "it had stalled, and a new trial needed its place in memory"
            elif self._is_too_costly(number, math.exp(score - top)):
                reason = "its rent outweighed its chance to win"
            else:
                continue
            progress.is_done = True
            del self._live[number]
            if self._may_restart and progress.reports and not progress.earlier_reports:
                insort(self._stopped, number, key=self._score)
            stops.append(Stop(number, reason))
        return stops

    def _is_beaten(self, number: int, score: float) -> bool:
        """Returns whether a race without a target has no further use for a trial."""
        progress, leader = self._trials[number], self._standings.leader
        if self._has_target or leader is None or not (leader.is_done and leader.has_improved):
            return False
        if self._is_untested(progress) or self._may_start_slowly(progress) or self._leads(progress):
            return False
        return self.is_stalled(number) and score < self._admission_score

    def _may_displace(self, progress: Progress) -> bool:
        """Returns whether a trial that cannot pause may be stopped for a more promising one."""
        is_final = bool(progress.earlier_reports) or (
            self._leads(progress) and not self._may_restart
        )
        if not (is_final or self._is_untested(progress)):
            return not self._may_start_slowly(progress)
        # It is protected, but may never end by itself. So it goes once it is flat after its share.
        has_had_share = self._share_uj is not None and progress.effort_uj >= self._share_uj
        is_flat = not progress.gain if progress.is_warmed_up else self._is_silent(progress)
        return has_had_share and is_flat and progress.reports > 0

    def _is_too_costly(self, number: int, chance: float) -> bool:
        """Compares a trial's rent since it paused with the expected cost of repeating its work."""
        progress = self._trials[number]
        if self._is_judged or self._is_untested(progress):
            return False
        is_crowded = self._rent_ratio * len(self._live) > CROWDED_RENT_RATIO
        has_hope = self._may_start_slowly(progress) or not self.is_stalled(number)
        if has_hope and not (is_crowded or self._may_restart):
            return False
        rent_uj = self._rent_ratio * (self._total_uj - self._live[number])
        return rent_uj > RENT_ALLOWANCE_RATIO * chance * progress.effort_uj
