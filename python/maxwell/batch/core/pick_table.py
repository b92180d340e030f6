"""Arranges a batch's results for the rule of `--pick`: by variant, and in the order of the tasks.

A result counts only once its variant's earlier tasks have ended. Failures often take longer than
successes, so the first results to arrive are not a fair sample.

A run that an error of its model, command or judge has left unscored counts as unsolved here. Such
errors may strike the hard tasks, and the variant would gain if those were left out. A run that was
stopped from outside, as by a kill or a shared limit, is left out.
"""

from __future__ import annotations

from functools import partial
from math import inf
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.batch.core.fair_chance import ANSWERS
from maxwell.config.variants import variant_numbers, variant_of
from maxwell.records.scored_runs import for_pick, scored_run, unscored_try

if TYPE_CHECKING:
    from maxwell.config.variants import Vary
    from maxwell.records.scored_runs import ScoredRun
    from maxwell.records.task_results import TaskResult

_GRADE_MAX: Final = 1e100
"""Larger grades are cut to this, so that their squares are finite."""
_ERROR_CAUSES: Final = ANSWERS | {"judge_failed"}
_FAILURE_CAUSES: Final = _ERROR_CAUSES | {"provider_key", "provider_credit", "start_failed"}
"""The causes of an unscored run that may be peculiar to its variant."""


class Totals(NamedTuple):
    """Sums over the tasks at the start of a variant's list, except those that are left out."""

    tasks: int = 0
    score: float = 0.0
    squares: float = 0.0
    lowest: float = inf
    highest: float = -inf
    scored_tasks: int = 0
    errors: int = 0
    """The unscored runs that count as unsolved."""
    runs: int = 0
    """The runs that have had their try, with or without a score. Their costs follow."""
    cost_microusd: int = 0
    energy_uj: int = 0
    has_default_energy: bool = False

    @property
    def mean(self) -> float:
        return self.score / self.tasks

    def plus(self, score: float, runs: list[ScoredRun], errors: list[ScoredRun | None]) -> Totals:
        """Adds a task, given its scored runs and the `unscored_try` of each error."""
        tries = [*runs, *filter(None, errors)]
        return Totals(
            self.tasks + 1,
            self.score + score,
            self.squares + score * score,
            min(self.lowest, score),
            max(self.highest, score),
            self.scored_tasks + bool(runs),
            self.errors + len(errors),
            self.runs + len(tries),
            self.cost_microusd + sum(run.cost_microusd for run in tries),
            self.energy_uj + sum(run.energy_uj for run in tries),
            self.has_default_energy or any(run.has_default_energy for run in tries),
        )


class Column:
    """The results of one variant that count.

    Attributes:
        offsets: the places of its rows among those of a task, from 0.
        scores: each counted task's mean over its repetitions, or None if it is left out.
        totals: the sums over the first 0, 1, 2, … of those tasks.
        failures: why an error has left a row unscored, by turn, even if it does not count yet.
    """

    def __init__(self) -> None:
        self.offsets: Final[list[int]] = []
        self.scores: Final[list[float | None]] = []
        self.totals: Final = [Totals()]
        self.failures: Final[dict[int, str]] = {}

    def truncate(self, tasks: int) -> None:
        del self.scores[tasks:]
        del self.totals[tasks + 1 :]


class PickTable:
    """A `Column` for each variant. The order in which results are recorded does not matter.

    Attributes:
        columns: by the number of the variant.
        rows_per_task: the number of rows that all variants together have for one task.
        grade_floor: see `use_grades`.
    """

    def __init__(self, vary: Vary) -> None:
        self._numbers = variant_numbers(vary)
        self.variant_of: Final = partial(variant_of, self._numbers)
        self.rows_per_task: Final = len(self._numbers)
        self.columns: Final = [Column() for _ in range(max(self._numbers) + 1)]
        for offset, number in enumerate(self._numbers):
            self.columns[number].offsets.append(offset)
        self.grade_floor: float | None = None
        self._ended: dict[int, ScoredRun | None] = {}
        """The rows that have ended, by turn. None stands for an unscored one."""
        self._errors: dict[int, ScoredRun | None] = {}
        """Those of them that an error has left unscored, each with its `unscored_try`."""

    def record(self, turn: int, result: TaskResult) -> bool:
        """Takes up a row's latest result, and returns whether its column may have changed."""
        result = for_pick(result)
        run = scored_run(result, steps=0)
        if run is not None or result.outcome in ("succeeded", "failed"):
            self._ended[turn] = run
        else:
            self._ended.pop(turn, None)
        is_unscored = run is None and result.outcome == "failed"
        if is_unscored and result.cause in _ERROR_CAUSES:
            self._errors[turn] = unscored_try(result)
        else:
            self._errors.pop(turn, None)
        column = self.columns[self.variant_of(turn)]
        had_failed = column.failures.pop(turn, None) is not None
        if is_unscored and result.cause in _FAILURE_CAUSES:
            column.failures[turn] = result.reason
        task = (turn - 1) // self.rows_per_task
        if task > len(column.scores):  # An earlier task has not ended, so no score changes yet.
            return had_failed or turn in column.failures
        column.truncate(task)
        self._extend(column)
        return True

    def use_grades(self, floor: float | None) -> bool:
        """Scores by grade, with `floor` for a rejection that has none; by verdict if it is None.

        Returns whether that is a change.
        """
        if floor == self.grade_floor:
            return False
        self.grade_floor = floor
        for column in self.columns:
            column.truncate(0)
            self._extend(column)
        return True

    def _extend(self, column: Column) -> None:
        while True:
            first_turn = len(column.scores) * self.rows_per_task + 1
            turns = [first_turn + offset for offset in column.offsets]
            if not all(turn in self._ended for turn in turns):
                return
            self._count_task(column, turns)

    def _count_task(self, column: Column, turns: list[int]) -> None:
        runs: list[ScoredRun] = []
        errors = [self._errors[turn] for turn in turns if turn in self._errors]
        total = len(errors) * _bounded(self.grade_floor or 0.0)
        for turn in turns:
            run = self._ended[turn]
            if run is not None and (score := self._score(run)) is not None:
                runs.append(run)
                total += score
        if runs or errors:
            mean = total / (len(runs) + len(errors))
            column.scores.append(mean)
            column.totals.append(column.totals[-1].plus(mean, runs, errors))
        else:
            column.scores.append(None)
            column.totals.append(column.totals[-1])

    def _score(self, run: ScoredRun) -> float | None:
        if self.grade_floor is None:
            return float(run.is_solved)
        if run.grade is None:
            return None
        return _bounded(run.grade.value(self.grade_floor))


def _bounded(grade: float) -> float:
    return max(-_GRADE_MAX, min(grade, _GRADE_MAX))
