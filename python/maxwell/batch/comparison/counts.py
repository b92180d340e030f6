"""Decides which of a batch's rows can be compared, and counts them.

A task has a *row* for each variant and repetition, and the row's *run* is its score without extra
tries, or None if it has none. A task is compared only if all of its rows have a score, and then
goes into `Counts.tallies`, by the *group* of each row. `Counts.attempted` also has the other tasks
that have started, to bound what they could still score. A varied value that never gets a score,
such as a misspelt model, would exclude every task, so its rows are `left_out` instead.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

from maxwell.batch.comparison.group_ranking import GroupTally
from maxwell.batch.comparison.possible_scores import AttemptedRuns
from maxwell.records.grades import TaskGrade, task_grade
from maxwell.records.scored_runs import ScoredRun, scored_run

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from maxwell.records.task_results import TaskResult

type Value = tuple[str, str]
"""A varied name and one of its values."""
type Group = tuple[str, ...]
"""A row's values in the compared columns."""


class Row(NamedTuple):
    """The part of a row that is kept until all rows show which values can be compared."""

    group: Group
    variant: tuple[Value, ...]
    run: ScoredRun | None
    has_attempts: bool
    is_escalating: bool  # It has a wrong answer, but no score until its later steps have run.
    latest_run: ScoredRun | None
    """The score of its extra tries, without costs; `run` itself unless they have given one."""

    @property
    def has_extra_tries(self) -> bool:
        return self.latest_run is not self.run

    def with_extra_tries(self) -> Row:
        return self._replace(run=self.latest_run)

    def with_costs(self, cost_microusd: int, energy_uj: int) -> Row:
        run = self.run and self.run._replace(cost_microusd=cost_microusd, energy_uj=energy_uj)
        return self._replace(run=run, latest_run=self.latest_run if self.has_extra_tries else run)


class Rows:
    """A batch's rows. Most differ only in their costs, so all else is shared.

    Attributes:
        without_costs: the rows, in order.
    """

    def __init__(self, rows: Iterable[Row] = ()) -> None:
        self.without_costs: list[Row] = []
        self._costs_microusd: list[int] = []
        self._energies_uj: list[int] = []
        self._distinct: dict[Row, Row] = {}
        for row in rows:
            self.append(row)

    def __len__(self) -> int:
        return len(self.without_costs)

    def __getitem__(self, index: int) -> Row:
        costs = self._costs_microusd[index], self._energies_uj[index]
        return self.without_costs[index].with_costs(*costs)

    def append(self, row: Row) -> None:
        self._costs_microusd.append(row.run.cost_microusd if row.run else 0)
        self._energies_uj.append(row.run.energy_uj if row.run else 0)
        row = row.with_costs(0, 0)
        self.without_costs.append(self._distinct.setdefault(row, row))


def kept_row(
    group: Group,
    variant: tuple[Value, ...],
    result: TaskResult,
    steps: int,
    *,
    is_graded: bool = False,
) -> Row:
    """Reduces a result to what `Counts` needs. `steps` is the length of the batch's escalation."""
    run = scored_run(result, steps)
    latest_run = run
    if result.extra_tries and result.score != "unscored":
        latest_run = ScoredRun(is_solved=result.score == "solved", grade=task_grade(result))
    if is_graded:
        run, latest_run = _if_graded(run), _if_graded(latest_run)
    verdicts = (attempt.verdict for attempt in result.history)
    return Row(
        group=group,
        variant=variant,
        run=run,
        has_attempts=bool(result.history),
        is_escalating=run is None and steps > 0 and "unsolved" in verdicts,
        latest_run=latest_run,
    )


def _if_graded(run: ScoredRun | None) -> ScoredRun | None:
    return run if run is not None and run.grade is not None else None


class Counts:
    """The totals of all rows, in which each task has `variants` consecutive ones.

    `grade_floor` is the grade of an answer that was rejected without one; None without grades.
    With `has_pick`, each variant keeps the tasks that it has run, whatever the others did.
    """

    def __init__(
        self,
        rows: Rows,
        variants: int,
        grade_floor: float | None,
        *,
        has_pick: bool = False,
    ) -> None:
        groups = dict.fromkeys(row.group for row in rows.without_costs)
        self.tallies = {group: GroupTally(group) for group in groups}
        self.attempted = {group: AttemptedRuns() for group in groups}
        self.left_out = _values_without_scores(rows.without_costs)
        self.compared_tasks = 0
        self.excluded_tasks = 0
        self.unattempted_tasks = 0
        self.escalating_tasks = 0
        self.unscored_runs = Counter[Group]()
        self.interruptions = 0
        self.runs_without_calls = 0
        self.runs_without_grade = 0
        self.has_unconfirmed_calls = False
        self.has_extra_tries = False
        self._grade_floor = grade_floor
        first_variants: dict[Group, tuple[Value, ...]] = {}
        for row in rows.without_costs:
            if first_variants.setdefault(row.group, row.variant) != row.variant:
                self.tallies[row.group].has_one_variant = False
        left_out = set(self.left_out)
        for end in range(variants, len(rows) + 1, variants):
            task, number = [rows[n] for n in range(end - variants, end)], end // variants
            if has_pick:
                is_compared = self._count_each_variant(number, task)
            else:
                self._count_attempted(number, task, left_out)
                compared = [row for row in task if left_out.isdisjoint(row.variant)]
                is_compared = self._count_task(number, compared)
            self.compared_tasks += is_compared
            self.excluded_tasks += not is_compared

    def _count_each_variant(self, task: int, rows: Sequence[Row]) -> bool:
        """Returns whether any variant has a score for all of its repetitions."""
        by_variant: dict[tuple[Value, ...], list[Row]] = {}
        for row in rows:
            by_variant.setdefault(row.variant, []).append(row)
        is_compared = False
        for own in filter(_is_attempted, by_variant.values()):
            self._count_attempted(task, own, set())
            is_compared |= self._count_task(task, own)
        return is_compared

    def _count_attempted(self, task: int, rows: Sequence[Row], left_out: set[Value]) -> None:
        if not _is_attempted(rows):
            self.unattempted_tasks += 1
            return
        compared_groups = {row.group for row in rows if left_out.isdisjoint(row.variant)}
        for row in rows:
            if row.group in compared_groups and not left_out.isdisjoint(row.variant):
                continue  # The group pools the other values, as if this one had not been listed.
            attempted = self.attempted[row.group]
            attempted.runs += 1
            attempted.solved_by_task[task] += row.run is not None and row.run.is_solved
            if row.run is None:
                attempted.unscored_by_task[task] += 1
            elif (grade := self._grade_of(row.run)) is not None:
                attempted.grades.append(grade)

    def _grade_of(self, run: ScoredRun) -> float | None:
        if self._grade_floor is None or run.grade is None:
            return None
        return run.grade.value(self._grade_floor)

    def _count_task(self, task: int, rows: Sequence[Row]) -> bool:
        """Adds the rows to their tallies if all have a score, and returns whether they do."""
        scored: list[tuple[GroupTally, ScoredRun]] = []
        for row in rows:
            if row.run is not None:
                scored.append((self.tallies[row.group], row.run))
            elif row.has_attempts and not row.is_escalating:
                self.unscored_runs[row.group] += 1
        if len(scored) < len(rows):
            self.escalating_tasks += any(row.is_escalating for row in rows)
            return False
        for tally, run in scored:
            tally.solved_by_task[task] = tally.solved_by_task.get(task, 0) + run.is_solved
            tally.runs += 1
            tally.cost_microusd += run.cost_microusd
            tally.energy_uj += run.energy_uj
            tally.has_default_energy |= run.has_default_energy
            if (grade := self._grade_of(run)) is not None:
                tally.grades_by_task.setdefault(task, []).append(grade)
                self.runs_without_grade += run.grade == TaskGrade(None)
            self.runs_without_calls += not run.has_calls
            self.has_unconfirmed_calls |= run.has_unconfirmed_calls
            self.has_extra_tries |= run.has_extra_tries
            self.interruptions += run.interruptions
        return True


def _is_attempted(rows: Sequence[Row]) -> bool:
    return any(row.run is not None or row.has_attempts for row in rows)


def _values_without_scores(rows: Sequence[Row]) -> list[Value]:
    """Returns the varied values that were tried, but never got a verdict while others did.

    The comparison is then that of a batch that never listed them. A single combination of values is
    never left out, because groups that pool several variants would then pool different ones.
    """
    tried: set[Value] = set()
    scored: set[Value] = set()
    for row in rows:
        if row.run is not None or row.is_escalating:
            scored.update(row.variant)
        elif row.has_attempts:
            tried.update(row.variant)
    return sorted(tried - scored) if scored else []
