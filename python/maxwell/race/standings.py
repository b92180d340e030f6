"""Scores the trials of a race against each other, and learns how far to trust early values.

Trials are compared at *rungs*: after 1, 2, 3, 4, 6, 8, … values. A score falls with the distance to
the goal, with the trial's rank at its latest rung and with its effort; `policy` has the formula.
The rank counts only as far as trials have kept their order between an early and a late rung.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right, insort
from collections import defaultdict, deque
from statistics import fmean, median_high
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.race.progress import Progress

RANK_WEIGHT: Final = 6.0
"""The weight of a trial's rank if early values predict late ones perfectly."""
EFFORT_WEIGHT: Final = 0.5
DISTANCE_MAX: Final = 7.0
"""The penalty of a trial that has stopped improving."""
ADMISSION_SCORE: Final = -2.0
"""The score of the second trial before it starts."""
UNTARGETED_RATIO: Final = 0.5
"""Scales that score without a target: the goal is nearer and every trial has to start anyway."""
CORRELATION_WEIGHT: Final = 2.0
PRIOR_CORRELATION: Final = 0.5
PRIOR_OBSERVATIONS: Final = 4
LOOKBACK_RUNGS: Final = 4
"""A value is correlated with the one after a quarter as many reports."""
SAMPLE_SIZE: Final = 64
"""The number of trials that are taken to represent a race of any size."""


class Standings:
    """Statistics of all trials' values so far. Scores are logarithmic, and higher is better.

    Attributes:
        best: the lowest value that any trial has reported.
        leader: the trial that reported it first.
        confirmed: the lowest value that is not a single outlier.
        warm_up_uj: the median effort of starting a trial and reading its first values.
    """

    def __init__(self, target: float | None) -> None:
        self.best = self.confirmed = math.inf
        self.leader: Progress | None = None
        self.warm_up_uj = 0
        self._target = target
        self._values: defaultdict[int, list[float]] = defaultdict(list)  # Sorted, by rung.
        self._arrivals: defaultdict[int, list[Progress]] = defaultdict(list)  # By rung.
        self._reporters: deque[Progress] = deque(maxlen=SAMPLE_SIZE)
        self._agreement = PRIOR_CORRELATION * PRIOR_OBSERVATIONS  # The sum of the observations.
        self._observations = PRIOR_OBSERVATIONS

    def advance(self, trial: Progress, effort_uj: int, values: Sequence[float]) -> None:
        """Adds effort and values to a trial, and learns from them."""
        rungs, was_warmed_up = len(trial.rungs), trial.is_warmed_up
        trial.advance(effort_uj, values)
        if values and not was_warmed_up:
            if not rungs:
                self._reporters.append(trial)
            self.warm_up_uj = median_high(other.warm_up_uj for other in self._reporters)
        if trial.best < self.best:
            self.best, self.leader = trial.best, trial
        self.confirmed = min(self.confirmed, trial.confirmed)
        for rung in range(rungs, len(trial.rungs)):
            insort(self._values[rung], trial.rungs[rung])
            if rung > LOOKBACK_RUNGS:
                self._correlate(trial, rung)

    def _correlate(self, trial: Progress, late: int) -> None:
        early, own = late - LOOKBACK_RUNGS, trial.rungs
        signs = [
            1 if (peer.rungs[early] < own[early]) == (peer.rungs[late] < own[late]) else -1
            for peer in self._arrivals[late][-SAMPLE_SIZE:]
            if peer.rungs[early] != own[early] and peer.rungs[late] != own[late]
        ]
        self._arrivals[late].append(trial)
        if signs:
            self._agreement += fmean(signs)
            self._observations += 1

    @property
    def correlation(self) -> float:
        """Kendall's rank correlation between early and late values, or 0 if it is negative."""
        return max(0, self._agreement / self._observations)

    def score(self, trial: Progress) -> float:
        """Returns how promising a started trial is, whatever the scale and offset of the metric."""
        goal = self.confirmed if self._target is None else self._target
        distance, quantile = DISTANCE_MAX, 1.0
        if math.isfinite(trial.best):
            distance = min(distance, math.log1p(trial.windows_to(goal)))
            peers, value = self._values[len(trial.rungs) - 1], trial.rungs[-1]
            quantile = (bisect_left(peers, value) + bisect_right(peers, value)) / (2 * len(peers))
        # The dearer a new trial is, the longer a started one keeps its place.
        effort = max(1, trial.effort_uj - trial.first_report_uj) / max(1, self.warm_up_uj)
        rank = RANK_WEIGHT * self.correlation * math.log(2 * quantile)
        return -distance - rank - EFFORT_WEIGHT * math.log(effort)

    def admission_score(self, started: int) -> float:
        """Returns the score of a new trial, whose chance to be the best falls as others start."""
        trust = CORRELATION_WEIGHT * (self.correlation - PRIOR_CORRELATION)
        decline = math.log(min(max(1, started), SAMPLE_SIZE))
        score = ADMISSION_SCORE + trust - decline
        return score * UNTARGETED_RATIO if self._target is None else score
