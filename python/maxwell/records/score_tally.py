"""Recomputes a batch's score from the attempts of its tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import BadReceipt
from maxwell.records.grades import lowered_floor, task_grade

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from maxwell.records.task_results import Task

UNSCORED_NAMES_MAX: Final = 10


class Tally(msgspec.Struct, kw_only=True):
    """The score and cost of some tasks. Costs include every attempt and judge."""

    values: dict[str, str] = {}
    """The variant's values; empty for the whole batch."""
    tasks: int = 0
    solved: int = 0
    unsolved: int = 0
    unscored: int = 0
    unscored_names: list[str] = []
    """The jobs of the first ten unscored tasks, without those `outside_pilot`."""
    solved_without_extra_tries: int = 0
    attempts: int = 0
    extra_tries: int = 0
    replaced_verdicts: int = 0
    """The verdicts that a later judging withdrew."""
    mean_grade: float | None = None
    """The mean over the scored tasks; None if no attempt has a grade."""
    cost_microusd: int = 0
    unconfirmed_microusd: int = 0
    """The part of the cost that was assumed for calls whose usage is unknown."""
    energy_uj: int = 0
    skipped: int = 0
    """The part of `tasks` that a pick did not need. They are not unscored."""
    outside_pilot: int = 0
    """The part of `unscored` that lies beyond a pilot's limit, and has never started."""

    @property
    def unscored_in_pilot(self) -> int:
        """The unscored tasks as a summary counts them: all of them, unless it is a pilot."""
        return self.unscored - self.outside_pilot


def tally_tasks(
    tasks: Iterable[Task], varied: Sequence[str], is_in_pilot: Callable[[int], bool]
) -> tuple[Tally, list[Tally]]:
    """Returns the tally of all tasks, and that of each variant if there are any.

    `is_in_pilot` takes a task's index, and accepts all tasks of a batch that is not a pilot.

    Raises:
        BadReceipt: MX1612 if a task counts as solved without an accepted attempt.
    """
    whole = _Counter({})
    variants: dict[tuple[str, ...], _Counter] = {}
    floor, has_grades = 0.0, False
    for task in tasks:
        result = task.result
        if result.score == "solved" and result.history and result.solution is None:
            raise BadReceipt(
                f"{task.name!r} counts as solved, but has no accepted attempt", code="MX1612"
            )
        is_left_out = result.is_untouched and not is_in_pilot(task.index)
        whole.add(task, is_left_out=is_left_out)
        floor = lowered_floor(floor, result)
        has_grades |= any(attempt.grade is not None for attempt in result.history)
        if varied:
            values = tuple(task.values.get(name, "") for name in varied)
            if values not in variants:
                variants[values] = _Counter(dict(zip(varied, values, strict=True)))
            variants[values].add(task, is_left_out=is_left_out)
    if has_grades:
        for counter in (whole, *variants.values()):
            counter.average_grades(floor)
    return whole.tally, [counter.tally for counter in variants.values()]


class _Counter:
    """Builds one tally."""

    def __init__(self, values: dict[str, str]) -> None:
        self.tally: Final = Tally(values=values)
        self._grades: list[float | None] = []

    def add(self, task: Task, *, is_left_out: bool) -> None:
        tally, result = self.tally, task.result
        tally.tasks += 1
        match result.score:
            case "solved":
                tally.solved += 1
                tally.solved_without_extra_tries += not result.is_solved_by_extra_try
            case "unsolved":
                tally.unsolved += 1
            case "unscored" if result.is_skipped:
                tally.skipped += 1
            case "unscored":
                tally.unscored += 1
                if is_left_out:
                    tally.outside_pilot += 1
                elif len(tally.unscored_names) < UNSCORED_NAMES_MAX:
                    tally.unscored_names.append(task.name)
        tally.attempts += result.attempts
        tally.extra_tries += len(result.extra_tries)
        for attempt in result.history:
            tally.replaced_verdicts += len(attempt.work.replaced) if attempt.work else 0
        tally.cost_microusd += result.cost_microusd
        tally.unconfirmed_microusd += result.unconfirmed_microusd
        tally.energy_uj += result.energy_uj
        if (grade := task_grade(result)) is not None:
            self._grades.append(grade.number)

    def average_grades(self, floor: float) -> None:
        """Sets the mean, in which an answer that was rejected without a number has `floor`."""
        if count := len(self._grades):
            grades = (floor if grade is None else grade for grade in self._grades)
            self.tally.mean_grade = sum(grade / count for grade in grades)
