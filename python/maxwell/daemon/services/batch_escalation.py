"""Chooses the next attempt of a batch that escalates.

The tasks' stored results say who waits for which step. The queues here are an index of those, which
a restart or a retry rebuilds.
"""

from __future__ import annotations

from collections import Counter
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.daemon.services.batch_limits import ASSUMED_COST_MICROUSD, RUNNING_FACTOR, first_jobs
from maxwell.records.model_bill import total

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.config import ProcessConfig
    from maxwell.daemon.storage.batch_state import BatchCursor
    from maxwell.records.task_results import TaskResult

_NODE_CAUSES: Final = frozenset({"node_lost", "node_shutdown", "supervisor_lost"})
_INTERRUPTIONS_MAX: Final = 3
"""After this many in a row, a task waits for a retry, because it may be what crashes the node."""
_STEP_FACTOR: Final = 8
"""How much more than its predecessor an untried step is assumed to cost. It errs high."""
_STEP_FACTOR_MAX: Final = 40
"""How much more than the first step a later one has cost in recorded runs."""


def requeued(result: TaskResult, step_count: int, *, blames_node: bool = False) -> TaskResult:
    """Marks a failed task as queued if it has another step, or if its node interrupted it."""
    if blames_node and step_count:
        last = replace(result.history[-1], verdict="interrupted")
        result = replace(result, history=(*result.history[:-1], last))
    if result.outcome != "failed" or result.next_step >= step_count:
        return result
    verdicts = [attempt.verdict for attempt in result.history[-_INTERRUPTIONS_MAX:]]
    blames_node |= result.cause in _NODE_CAUSES
    repeats = blames_node and verdicts.count("interrupted") < _INTERRUPTIONS_MAX
    return replace(result, outcome="queued") if repeats or verdicts[-1] == "unsolved" else result


class StepQueues:
    """The waiting and the running attempts of each step.

    Args:
        cursor: the batch's progress, which its owner keeps up to date.
        results: the tasks up to the cursor's `last_index`, with their indexes.
    """

    def __init__(self, cursor: BatchCursor, results: Iterable[tuple[int, TaskResult]]) -> None:
        self._cursor = cursor
        self._waiting: list[list[tuple[int, int, int]]] = [[] for _ in cursor.steps]
        """Heaps of the cost and the energy of a task's last wrong answer, and its index."""
        self._running = Counter[int]()
        for index, result in results:
            if index in cursor.active:
                self._running[result.next_step] += 1
            elif result.outcome == "queued":
                self._push(index, result)

    def _push(self, index: int, result: TaskResult) -> None:
        wrong = [(a.cost_microusd, a.energy_uj) for a in result.history if a.verdict == "unsolved"]
        cost_microusd, energy_uj = wrong[-1] if wrong else (0, 0)
        heappush(self._waiting[result.next_step], (cost_microusd, energy_uj, index))

    def take(self, step: int) -> int:
        """Makes the next task of a step active, and returns its index."""
        cursor = self._cursor
        if self._waiting[step]:
            index, cursor.requeued = heappop(self._waiting[step])[-1], cursor.requeued - 1
        else:
            index = cursor.last_index = cursor.last_index + 1
        cursor.active.add(index)
        self._running[step] += 1
        return index

    def finish(self, index: int, result: TaskResult) -> None:
        """Records the end of a task's latest attempt."""
        self._running[result.history[-1].step] -= 1
        if result.outcome == "queued":
            self._push(index, result)

    def next_step(
        self, config: ProcessConfig, spent_microusd: int, withheld_microusd: int = 0
    ) -> int | None:
        """Returns the step to start an attempt of, or None if the total has no room for it."""
        ranked = self._ranked(config.count)
        if (limit := config.total_spend_max_microusd) is None:
            return ranked[0]
        left = limit - spent_microusd - withheld_microusd
        costs = self._costs_microusd(spent_microusd)
        step = next((step for step in ranked if self._fits(step, costs[step], left)), None)
        reserve = RUNNING_FACTOR * sum(costs[n] * count for n, count in self._running.items())
        if step is None or costs[step] + reserve > left:
            return None
        assumed = max(ASSUMED_COST_MICROUSD, _STEP_FACTOR_MAX * costs[0] if step else 0)
        trusted = first_jobs(config, left - reserve, assumed) + self._cursor.steps[step].known_jobs
        return step if self._running[step] < trusted else None

    def _fits(self, step: int, cost_microusd: int, left_microusd: int) -> bool:
        """Returns whether an attempt fits. An untried step must not starve earlier ones."""
        result = self._cursor.steps[step].result
        is_ahead = any(self._running[n] or self._waiting[n] for n in range(step))
        if is_ahead and not (result.solved or result.unsolved):
            cost_microusd *= _STEP_FACTOR_MAX * (1 + self._running[step])
        return max(1, cost_microusd) <= left_microusd

    def least_cost_microusd(self, count: int) -> int:
        """Estimates the cost of the cheapest attempt that could be next."""
        costs = self._costs_microusd(0)
        return min(costs[step] for step in self._ranked(count))

    def _ranked(self, count: int) -> list[int]:
        """Returns the steps that may be next, by falling expected results per cost."""
        if self._cursor.last_index < count or self._waiting[0]:
            return [0]
        return sorted((n for n, queue in enumerate(self._waiting) if queue), key=self._price)

    def _price(self, step: int) -> tuple[int, int]:
        """Returns the expected cost per solved task of a step's next attempt, then the energy.

        A task that was expensive on the previous step tends to be so again, by about half as much.
        A step without results is assumed to solve half of its tasks.
        """
        before, own = (one.result for one in self._cursor.steps[step - 1 : step + 1])
        last_microusd, last_uj, _ = self._waiting[step][0]
        if not (judged := own.solved + own.unsolved):
            factor = 2 * _STEP_FACTOR * (1 + self._running[step])  # One attempt finds out.
            return (
                factor * before.cost_microusd // before.attempts,
                factor * before.energy_uj // before.attempts,
            )

        def price(used: int, last: int, used_before: int) -> int:
            if used_before:
                used = (used + used * last * before.attempts // used_before) // 2
            return used * (judged + 2) // (judged * (own.solved + 1))

        return (
            price(self._cursor.steps[step].paid_microusd, last_microusd, before.cost_microusd),
            price(own.energy_uj, last_uj, before.energy_uj),
        )

    def _costs_microusd(self, spent_microusd: int) -> list[int]:
        """Estimates an attempt's cost on each step. One without results costs at least the last.

        The first attempts to end are the cheap ones, so what the others have spent counts as well.
        """
        steps, means = self._cursor.steps, list[int]()
        for step in steps:
            is_known = step.result.solved or step.result.unsolved or not means
            mean = step.paid_microusd // max(1, step.paying_attempts)
            means.append(mean if is_known else max(mean, means[-1]))
        running_microusd = max(0, spent_microusd - total(self._cursor.models).cost_microusd)
        weights = [max(1, mean) * self._running[n] for n, mean in enumerate(means)]
        return [
            mean + running_microusd * weight // max(1, sum(weights)) // max(1, step.paying_attempts)
            for step, mean, weight in zip(steps, means, weights, strict=True)
        ]
