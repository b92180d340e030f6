"""Chooses the next attempt of a batch that escalates.

Each value of `--escalate` is a *step*, and an unsolved task moves on to the next. The *total* is
`--total-spend-max`; a soft one only stops new calls.

Every task gets the first step before any gets the second. After that, the next attempt is on the
step with the lowest expected cost per solved task that the total covers, and within a step, for the
task whose last wrong answer was cheapest.

A task's stored result says which step it waits for. The queues here are an index of those results,
which `agenda` rebuilds.
"""

from __future__ import annotations

from collections import Counter
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.batch.core.cost_samples import CostSamples
from maxwell.batch.core.total import (
    ASSUMED_COST_MICROUSD,
    RUNNING_FACTOR,
    first_jobs,
    has_soft_room,
)
from maxwell.records.model_bill import total
from maxwell.units import format_cost

if TYPE_CHECKING:
    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.batch.core.total import Spending
    from maxwell.config import ProcessConfig
    from maxwell.records.task_results import TaskResult

_STEP_FACTOR: Final = 8
"""How much more than its predecessor an untried step is assumed to cost. It errs high."""
_STEP_FACTOR_MAX: Final = 40
"""How much more than the first step a later one has cost in recorded runs."""


class _Waiting(NamedTuple):
    """A queued task, ordered by the cost and then the energy of its last wrong answer."""

    cost_microusd: int
    energy_uj: int
    turn: int


class StepQueues:
    """The `TaskQueue` of an escalation: the waiting and the running attempts of each step."""

    def __init__(self, cursor: BatchCursor) -> None:
        self._cursor = cursor
        self._waiting: list[list[_Waiting]] = [[] for _ in cursor.steps]
        """A heap for each step. The tasks after the cursor's `last_index` are not in the first."""
        self._running = Counter[int]()
        self._running_steps: dict[int, int] = {}
        self._first_step = CostSamples(*self._first_step_ended())

    def add_running(self, index: int, result: TaskResult) -> None:
        self._start(index, result.next_step)

    def _start(self, index: int, step: int) -> None:
        self._running_steps[index] = step
        self._running[step] += 1
        if not step:
            self._first_step.on_start(index)

    def _first_step_ended(self) -> tuple[int, int]:
        first = self._cursor.steps[0]
        return first.paying_attempts, first.paid_microusd

    def has_attempt(self, count: int) -> bool:
        return bool(self._cursor.untouched(count)) or any(self._waiting)

    def add_waiting(self, index: int, result: TaskResult) -> None:
        turn = self._cursor.turn_of(index)
        waiting = _Waiting(0, 0, turn)
        for attempt in result.history:
            if attempt.verdict == "unsolved":
                waiting = _Waiting(attempt.cost_microusd, attempt.energy_uj, turn)
        heappush(self._waiting[result.next_step], waiting)

    def has_room(self, config: ProcessConfig, spending: Spending) -> bool:
        return self._next_step(config, spending) is not None

    def take(self, config: ProcessConfig, spending: Spending) -> int:
        step = self._next_step(config, spending)
        assert step is not None, "BUG: the total was not checked"
        cursor, waiting = self._cursor, self._waiting[step]
        index = cursor.start(heappop(waiting).turn if waiting else cursor.last_index + 1)
        self._start(index, step)
        return index

    def finish(self, index: int) -> None:
        step = self._running_steps.pop(index)
        self._running[step] -= 1
        if not step:
            self._first_step.on_end(index, *self._first_step_ended())

    def describe_cost(self, config: ProcessConfig, spending: Spending) -> str:
        del spending
        costs = self._costs_microusd(0)
        cheapest = min(costs[step] for step in self._ranked(config.count))
        return f"the next attempt costs about {format_cost(cheapest)}"

    def _next_step(self, config: ProcessConfig, spending: Spending) -> int | None:
        """Returns the best step whose attempt the total covers beside the running ones, or None.

        Under a hard total, a first step starts if `CostSamples` shows that it can finish. Failing
        that, an attempt must fit beside a reserve for the running ones, and be among the `trusted`.
        """
        ranked = self._ranked(config.count)
        if (limit := config.total_spend_max_microusd) is None:
            return ranked[0]
        left = spending.left_microusd(limit)
        costs = self._costs_microusd(spending.spent_microusd)
        step = next((step for step in ranked if self._fits(step, costs[step], left)), None)
        if config.has_soft_limit:
            means = self._costs_microusd(0)
            expected = sum(means[n] * count for n, count in self._running.items())
            if not has_soft_room(self._cursor, spending, left, expected):
                return None
            return ranked[0] if step is None else step
        if ranked == [0] and self._running[0] == self._running.total():  # All are first steps.
            running_microusd = spending.spent_microusd - total(self._cursor.models).cost_microusd
            if self._first_step.has_room(*self._first_step_ended(), running_microusd, left):
                return 0
        reserve = RUNNING_FACTOR * sum(costs[n] * count for n, count in self._running.items())
        if step is None or costs[step] + reserve > left:
            return None
        # An estimate from few results can be far too low, so only `trusted` jobs may run on it.
        assumed = max(ASSUMED_COST_MICROUSD, _STEP_FACTOR_MAX * costs[0] if step else 0)
        trusted = first_jobs(config, left - reserve, assumed) + self._cursor.steps[step].known_jobs
        return step if self._running[step] < trusted else None

    def _fits(self, step: int, cost_microusd: int, left_microusd: int) -> bool:
        """An untried step counts as very costly while earlier ones have work, so they keep room."""
        result = self._cursor.steps[step].result
        has_earlier_work = any(self._running[n] or self._waiting[n] for n in range(step))
        if has_earlier_work and not (result.solved or result.unsolved):
            cost_microusd *= _STEP_FACTOR_MAX * (1 + self._running[step])
        return max(1, cost_microusd) <= left_microusd

    def _ranked(self, count: int) -> list[int]:
        """Returns the steps that may be next, by falling expected results per cost."""
        if self._cursor.untouched(count) or self._waiting[0]:
            return [0]
        return sorted((n for n, queue in enumerate(self._waiting) if queue), key=self._price)

    def _price(self, step: int) -> tuple[int, int]:
        """Returns the expected cost per solved task of a step's next attempt, then the energy.

        A task that was expensive on the previous step tends to be so again, by about half as much.
        A step without results is assumed to solve half of its tasks.
        """
        before = self._cursor.steps[step - 1].result
        own = self._cursor.steps[step].result
        last_microusd, last_uj, _ = self._waiting[step][0]
        if not (judged := own.solved + own.unsolved):
            factor = 2 * _STEP_FACTOR * (1 + self._running[step])  # One attempt finds out.
            return (
                factor * before.cost_microusd // before.attempts,
                factor * before.energy_uj // before.attempts,
            )

        def price(used: int, last: int, used_before: int) -> int:
            if used_before:  # Scale half of it by how costly this task was on the previous step.
                used = (used + used * last * before.attempts // used_before) // 2
            # The mean cost, divided by the smoothed share solved: (solved + 1) / (judged + 2).
            return used * (judged + 2) // (judged * (own.solved + 1))

        return (
            price(self._cursor.steps[step].paid_microusd, last_microusd, before.cost_microusd),
            price(own.energy_uj, last_uj, before.energy_uj),
        )

    def _costs_microusd(self, spent_microusd: int) -> list[int]:
        """Estimates an attempt's cost on each step. An untried step costs at least the one before.

        The first attempts to end are the cheap ones, so what the others have spent counts as well.
        """
        steps = self._cursor.steps
        means: list[int] = []
        for step in steps:
            is_known = step.result.solved or step.result.unsolved or not means
            mean = step.paid_microusd // max(1, step.paying_attempts)
            means.append(mean if is_known else max(mean, means[-1]))
        running_microusd = max(0, spent_microusd - total(self._cursor.models).cost_microusd)
        # Divides the running attempts' spending among the steps, by what each is expected to cost.
        weights = [max(1, mean) * self._running[n] for n, mean in enumerate(means)]
        return [
            mean + running_microusd * weight // max(1, sum(weights)) // max(1, step.paying_attempts)
            for step, mean, weight in zip(steps, means, weights, strict=True)
        ]
