"""Decides which trial of a race runs next. The live controller and `maxwell lab race` share it.

The trial with the highest expected improvement of the group's best value per joule runs. A share of
the energy explores instead: it starts new trials and revisits those that have had the least.
"""

from __future__ import annotations

import math
from statistics import median
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from maxwell.race.progress import WARM_UP_REPORTS

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from maxwell.race.progress import Progress

EXPLORATION_SHARE: Final = 0.5
"""The share of all effort that exploration may use while some trial is improving."""
SPARE_SLOT_EXPLORATION_SHARE: Final = 0.6
"""The same limit for slots that would otherwise be idle."""
SPARE_SLOT_PRIORITY_GAP: Final = math.log(10)
"""A further slot runs a trial only if it is at least a tenth as promising as the top trial."""
STALLED_WEIGHT: Final = 8
"""Exploration gives a stalled trial this many times less effort than other trials."""
CATCH_UP_WINDOWS: Final = 10
"""A trial is stalled if repeating its recent gain this many times would not reach the best."""
SILENT_ALLOWANCE_RATIO: Final = 4
"""A trial's warm-up ends after this multiple of the median warm-up effort, even without values."""
_DOUBLINGS_MAX: Final = 40


class Turn(NamedTuple):
    """Permission for a trial to run until it reaches either limit."""

    trial: int
    purpose: Literal["improve", "explore"]
    until_reports: int
    until_uj: int

    def is_over(self, progress: Progress) -> bool:
        return (
            progress.is_done
            or progress.reports >= self.until_reports
            or progress.effort_uj >= self.until_uj
        )


class Policy:
    """Allocates turns to trials, which are identified by their position in `trials`.

    Args:
        trials: the progress of every trial, in the order in which they should start.
        step_uj: the shortest effort after which a turn without a new value ends.
    """

    def __init__(self, trials: Sequence[Progress], *, step_uj: int) -> None:
        self._trials = trials
        self._step_uj = step_uj
        self._allowance_uj = step_uj
        """The effort after which a trial's warm-up ends even if it has few values."""
        self._started: list[int] = []
        self._live: list[int] = []
        self._total_uj = 0
        self._explored_uj = 0
        self.best = math.inf
        """The lowest value that any trial has reported."""

    def record(self, turn: Turn, effort_uj: int, values: Sequence[float] = ()) -> None:
        """Records effort that a trial spent during a turn, and the values that it reported."""
        progress = self._trials[turn.trial]
        is_warming_up = not progress.is_warmed_up
        progress.advance(effort_uj, values)
        if values and is_warming_up:
            efforts = [uj for number in self._started if (uj := self._trials[number].warm_up_uj)]
            allowance_uj = SILENT_ALLOWANCE_RATIO * round(median(efforts or [0]))
            self._allowance_uj = max(self._step_uj, allowance_uj)
        self.best = min(self.best, progress.best)
        self._total_uj += effort_uj
        if turn.purpose == "explore":
            self._explored_uj += effort_uj

    @property
    def has_queued(self) -> bool:
        """Whether some trial has not started yet."""
        return len(self._started) < len(self._trials)

    def next_turn(
        self, running: Collection[int] = (), *, idle: Collection[int] = (), may_start: bool = True
    ) -> Turn | None:
        """Returns the next turn, or None if no further trial is worth running now.

        Args:
            running: the trials whose turns are in progress.
            idle: those of them that have been asleep for long. They do not hold back other trials.
            may_start: whether there is room for a trial that has not started.
        """
        trials = self._trials
        self._live = [number for number in self._live if not trials[number].is_done]
        waiting = [number for number in self._live if number not in running]
        priorities = {n: trials[n].priority(self.best) for n in self._live if n not in idle}
        top = max(priorities, key=priorities.__getitem__, default=None)
        if top is not None and priorities[top] == -math.inf:
            top = None
        if may_start and self.has_queued:
            waiting.append(len(self._started))
        if not waiting:
            return None
        if top is None:
            choice = self._least_served(waiting, by_rank=True)
            if not math.isfinite(self.best):
                served = [self._service_uj(number) for number in running if number not in idle]
                if served and self._service_uj(choice) > 2 * min(served):
                    return None
            return self._turn(choice, "explore")
        other = self._least_served(waiting, by_rank=False)
        is_behind = self._service_uj(other) < trials[top].effort_uj
        if is_behind and self._explored_uj < EXPLORATION_SHARE * self._total_uj:
            return self._turn(other, "explore")
        choice = max(waiting, key=lambda number: priorities.get(number, -math.inf))
        if priorities.get(choice, -math.inf) >= priorities[top] - SPARE_SLOT_PRIORITY_GAP:
            return self._turn(choice, "improve")
        if is_behind and self._explored_uj < SPARE_SLOT_EXPLORATION_SHARE * self._total_uj:
            return self._turn(other, "explore")
        return None

    def is_stalled(self, number: int) -> bool:
        """Returns whether a trial has warmed up and is unlikely to improve the best value."""
        progress = self._trials[number]
        if not progress.is_started:
            return False
        if not progress.is_warmed_up:
            return math.isfinite(self.best) and progress.effort_uj >= self._allowance_uj
        return progress.gain <= 0 or progress.gain * CATCH_UP_WINDOWS < progress.best - self.best

    def _service_uj(self, number: int) -> int:
        """Returns a trial's effort, weighted so that exploration prefers the lowest result."""
        effort_uj = self._trials[number].effort_uj
        if not math.isfinite(self.best):
            # The first value may be expensive. Spreading the budget evenly might never reach it.
            return max(effort_uj, self._step_uj) << min(number, _DOUBLINGS_MAX)
        return effort_uj * STALLED_WEIGHT if self.is_stalled(number) else effort_uj

    def _least_served(self, candidates: Sequence[int], *, by_rank: bool) -> int:
        if not by_rank or not math.isfinite(self.best):
            return min(candidates, key=self._service_uj)
        ranking = sorted(candidates, key=lambda number: self._trials[number].best)
        return min(enumerate(ranking, 1), key=lambda pair: pair[0] * self._service_uj(pair[1]))[1]

    def _turn(self, number: int, purpose: Literal["improve", "explore"]) -> Turn:
        progress = self._trials[number]
        if not progress.is_started:
            progress.is_started = True
            self._started.append(number)
            self._live.append(number)
        until_uj = progress.effort_uj + max(self._step_uj, progress.effort_uj // 4)
        if not progress.is_warmed_up:
            until_uj = max(until_uj, self._allowance_uj)
        return Turn(number, purpose, max(WARM_UP_REPORTS, progress.reports + 1), until_uj)
