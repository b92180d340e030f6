"""Chooses the next attempt of a batch with `--pick`.

A task has a *row* for each variant and repetition. A row's *turn* is its place in the shuffled
order. The *total* is `--total-spend-max`.

Each variant takes the tasks in the order of their turns, at its own pace. The cursor's `last_index`
is the furthest turn that any has reached, and the earlier rows that have not started count as
`requeued`. So another queue can complete the table.

A row that has started is always finished. After that comes the *warm-up*, each variant's first
tasks, and then the variant whose number of tasks is furthest below its *weight* from `pick_rule`.
Below, a `number` is that of a variant, and `_table.columns[number]` has its results.
"""

from __future__ import annotations

from collections import Counter
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.batch.core.pick_rule import PRIOR_TASKS, assess, compared_grade_floor
from maxwell.batch.core.pick_table import PickTable
from maxwell.batch.core.results import is_unstarted
from maxwell.batch.core.total import (
    ASSUMED_COST_MICROUSD,
    RUNNING_FACTOR,
    first_jobs,
    has_soft_room,
)
from maxwell.records.model_bill import total
from maxwell.records.pick import WARM_UP_TASKS
from maxwell.units import format_cost

if TYPE_CHECKING:
    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.batch.core.pick_rule import Assessment
    from maxwell.batch.core.total import Spending
    from maxwell.config import ProcessConfig
    from maxwell.config.variants import Vary
    from maxwell.records.pick import Pick
    from maxwell.records.task_results import TaskResult

_GROWTH_MAX: Final = 1.5
"""A variant may have started this many times the tasks that count, whatever `--parallel` allows."""
_PRIORITY_SHARE_MIN: Final = 0.8
"""While the most wanted variant waits for its results, only those that are this close start."""


class _Paid(NamedTuple):
    """The ended rows of a variant that show what one costs."""

    rows: int = 0
    cost_microusd: int = 0


class PickQueue:
    """The `TaskQueue` of a batch of `count` rows that picks one of the variants of `vary`."""

    def __init__(self, cursor: BatchCursor, vary: Vary, count: int) -> None:
        self._cursor = cursor
        self._count = count
        self._table = PickTable(vary)
        self._taken: set[int] = set()
        """The turns that cannot start for the first time in this run."""
        self._started_rows = [0] * len(self._table.columns)
        """The number of each variant's rows before the first that is not taken."""
        self._waiting: list[int] = []
        """A heap of the turns that need a further attempt."""
        self._running = Counter[int]()
        """The running attempts by variant."""
        self._paid = [_Paid()] * len(self._table.columns)
        self._paid_turns: set[int] = set()
        self._assessment: Assessment | None = None
        self._is_planned = False
        self._planned_turn: int | None = None  # Caches `_next_turn` while `_is_planned`.

    def record(self, index: int, result: TaskResult) -> None:
        """Takes up the latest result of any row up to the cursor's `last_index`."""
        if result.outcome == "queued" and is_unstarted(result):
            return
        turn = self._cursor.turn_of(index)
        self._mark_taken(turn)
        self._note_cost(turn, result)
        if self._table.record(turn, result):
            self._assessment = None

    def pick(self) -> Pick:
        """Returns the cursor's pick, with what follows from the recorded results."""
        return self._assessed().pick

    def add_waiting(self, index: int, result: TaskResult) -> None:
        if not is_unstarted(result):
            heappush(self._waiting, self._cursor.turn_of(index))

    def add_running(self, index: int, result: TaskResult) -> None:
        del result
        self._start(self._cursor.turn_of(index))

    def has_attempt(self, count: int) -> bool:
        del count
        return self._next_turn() is not None

    def take(self, config: ProcessConfig, spending: Spending) -> int:
        del config, spending
        turn = heappop(self._waiting) if self._waiting else self._next_turn()
        assert turn is not None, "BUG: no attempt is ready"
        self._start(turn)
        return self._cursor.start(turn)

    def finish(self, index: int) -> None:
        number = self._table.variant_of(index)
        self._running[number] -= 1
        if not self._running[number]:
            del self._running[number]

    def _start(self, turn: int) -> None:
        self._running[self._table.variant_of(turn)] += 1
        self._mark_taken(turn)

    def _mark_taken(self, turn: int) -> None:
        self._taken.add(turn)
        number = self._table.variant_of(turn)
        while self._first_untaken(number) in self._taken:
            self._started_rows[number] += 1
        self._is_planned = False

    def _first_untaken(self, number: int) -> int:
        """Returns the turn of a variant's next row, which may be past the end of the list."""
        offsets = self._table.columns[number].offsets  # The places of its rows within each task.
        task, repetition = divmod(self._started_rows[number], len(offsets))
        return task * self._table.rows_per_task + offsets[repetition] + 1

    # The order.

    def _assessed(self) -> Assessment:
        pick = self._cursor.pick
        assert pick is not None, "BUG: the batch picks nothing"
        has_new_scale = self._table.use_grades(compared_grade_floor(pick, self._cursor.scores))
        if self._assessment is None or has_new_scale:
            self._assessment = assess(pick, self._table, self._count // self._table.rows_per_task)
            self._is_planned = False
        return self._assessment

    def _next_turn(self) -> int | None:
        """Returns the turn of the next attempt, or None if none is wanted before more results."""
        if self._waiting:
            return self._waiting[0]
        if self._cursor.is_pick_held:  # This run only retries chosen tasks.
            return None
        assessment = self._assessed()
        if not self._is_planned:
            self._planned_turn = self._owed_turn() or self._wanted_turn(assessment)
            self._is_planned = True
        return self._planned_turn

    def _has_rows_left(self, number: int) -> bool:
        return self._first_untaken(number) <= (self._cursor.index_max or self._count)

    def _owed_turn(self) -> int | None:
        """Returns the first row of the warm-up, or of a task that has begun its repetitions."""
        owed: list[int] = []
        for number, column in enumerate(self._table.columns):
            task, repetition = divmod(self._started_rows[number], len(column.offsets))
            if (task < WARM_UP_TASKS or repetition) and self._has_rows_left(number):
                owed.append(self._first_untaken(number))
        return min(owed, default=None)

    def _wanted_turn(self, assessment: Assessment) -> int | None:
        """Returns the next row of the variant that is furthest behind its weight."""
        columns = self._table.columns
        if len(assessment.estimates) + len(assessment.pick.unscored) < len(columns):
            return None  # A variant without results may make every other attempt needless.
        priorities = {
            number: weight / (self._started_tasks(number) + PRIOR_TASKS)
            for number, weight in assessment.weights.items()
            if self._has_rows_left(number)
        }
        least = _PRIORITY_SHARE_MIN * max(priorities.values(), default=0)
        ready = [
            number
            for number, priority in priorities.items()
            if priority >= least
            and self._started_tasks(number) < _GROWTH_MAX * len(columns[number].scores)
        ]
        return self._first_untaken(max(ready, key=priorities.__getitem__)) if ready else None

    def _started_tasks(self, number: int) -> int:
        return self._started_rows[number] // len(self._table.columns[number].offsets)

    # The total.

    def _note_cost(self, turn: int, result: TaskResult) -> None:
        """Counts a row's first verdict. An interrupted attempt may have been cut short."""
        if turn in self._paid_turns:
            return
        attempt = next((one for one in result.history if one.verdict != "interrupted"), None)
        if attempt is not None:
            self._paid_turns.add(turn)
            number = self._table.variant_of(turn)
            rows, cost_microusd = self._paid[number]
            cost_microusd += attempt.cost_microusd - attempt.unconfirmed_microusd
            self._paid[number] = _Paid(rows + 1, cost_microusd)

    def has_room(self, config: ProcessConfig, spending: Spending) -> bool:
        if (limit := config.total_spend_max_microusd) is None:
            return True
        left = spending.left_microusd(limit)
        costs = self._costs_microusd()
        expected = sum(costs[number] * count for number, count in self._running.items())
        if config.has_soft_limit:
            return has_soft_room(self._cursor, spending, left, expected)
        # The first attempts to end are the cheap ones, so what the others have spent counts too.
        running_microusd = spending.spent_microusd - total(self._cursor.models).cost_microusd
        if self._running:
            left -= RUNNING_FACTOR * max(expected, running_microusd)
        number = self._next_variant()
        if max(1, costs[number]) > left:
            return False
        # A variant may run one job for each row whose cost is known. `first_jobs` bounds the rest.
        unproven = sum(max(0, count - self._paid[n].rows) for n, count in self._running.items())
        is_proven = self._running[number] < self._paid[number].rows
        return is_proven or unproven < first_jobs(config, left, ASSUMED_COST_MICROUSD)

    def describe_cost(self, config: ProcessConfig, spending: Spending) -> str:
        del config, spending
        cost = self._costs_microusd()[self._next_variant()]
        return f"the next attempt costs about {format_cost(cost)}"

    def _next_variant(self) -> int:
        turn = self._next_turn()
        assert turn is not None, "BUG: no attempt is ready"
        return self._table.variant_of(turn)

    def _costs_microusd(self) -> list[int]:
        """Estimates an attempt's cost for each variant. One without results costs the most."""
        means = [cost // rows if rows else None for rows, cost in self._paid]
        highest = max(mean or 0 for mean in means)
        return [highest if mean is None else mean for mean in means]
