"""Orders a batch's queued jobs: judges of finished attempts, then attempts. Repeats are delayed.

A queued task passes through up to three waits before `take` starts it. It is in `_lone_tasks` if
the host has repeatedly killed it for lack of memory, and so it must run alone. It then comes last,
so that the others never wait for the batch to empty. A repeat waits in `_delayed`. Once ready, the
task is in `_waiting_judges` if only its judge is to run, and otherwise in the `TaskQueue`.
"""

from __future__ import annotations

from collections import deque
from heapq import heappop, heappush
from typing import TYPE_CHECKING, Protocol

from maxwell.batch.core.escalation import StepQueues
from maxwell.batch.core.follow_ups import REPEAT_DELAYS_S, runs_alone
from maxwell.batch.core.index_queue import IndexQueue

if TYPE_CHECKING:
    from collections.abc import Iterable

    from maxwell.batch.core.cursor import BatchCursor
    from maxwell.batch.core.pick_queue import PickQueue
    from maxwell.batch.core.results import TaskResults
    from maxwell.batch.core.total import Spending
    from maxwell.config import ProcessConfig
    from maxwell.records.task_results import TaskResult


class TaskQueue(Protocol):
    """Chooses a batch's next attempt. It stores nothing that the cursor and the results lack."""

    def has_room(self, config: ProcessConfig, spending: Spending) -> bool:
        """Returns whether the total is likely to cover another attempt after the running ones."""
        ...

    def take(self, config: ProcessConfig, spending: Spending) -> int:
        """Makes the next task active, and returns its index. Requires `has_room`."""
        ...

    def add_waiting(self, index: int, result: TaskResult) -> None:
        """Queues a task whose turn has passed. Those after `last_index` are queued implicitly."""
        ...

    def add_running(self, index: int, result: TaskResult) -> None:
        """Records an attempt that was active before the queue was built, in index order."""
        ...

    def finish(self, index: int) -> None:
        """Records the end of a task's attempt."""
        ...

    def has_attempt(self, count: int) -> bool:
        """Returns whether a batch of `count` tasks has an attempt to start now."""
        ...

    def describe_cost(self, config: ProcessConfig, spending: Spending) -> str:
        """Says what the next attempt is expected to cost."""
        ...


class Agenda:
    """An index of the stored results, which a restart of the node rebuilds.

    Args:
        cursor: the batch's progress, which its owner keeps up to date.
        results: its results.
        tasks: at least its active and queued tasks up to the cursor's `last_index`, in order.
        picks: an empty queue, if the batch picks a variant. It needs all tasks up to there.
    """

    def __init__(
        self,
        cursor: BatchCursor,
        results: TaskResults,
        tasks: Iterable[tuple[int, TaskResult]],
        picks: PickQueue | None = None,
    ) -> None:
        self._cursor = cursor
        self._picks = picks
        self._attempts: TaskQueue = picks or (
            StepQueues(cursor) if cursor.steps else IndexQueue(cursor, results)
        )
        self._waiting_judges = deque[int]()
        self._running_judges: set[int] = set()
        self._new_repeats: list[tuple[int, TaskResult]] = []
        self._delayed: list[tuple[float, int, TaskResult]] = []
        """A heap of the repeats whose delays have begun, by their ends."""
        self._lone_tasks = deque[tuple[int, "TaskResult"]]()
        for index, result in tasks:
            if index not in cursor.active:
                self.add(index, result)
                continue
            if self._picks is not None:
                self._picks.record(index, result)
            if result.judged_next is None:
                self._attempts.add_running(index, result)
            else:
                self._running_judges.add(index)

    def add(self, index: int, result: TaskResult) -> None:
        """Takes up a task's result, which may say that it is queued."""
        if self._picks is not None:
            self._picks.record(index, result)
        if result.outcome != "queued":
            return
        if runs_alone(result):
            self._lone_tasks.append((index, result))
        else:
            self._enqueue(index, result)

    def release_lone_task(self, count: int) -> None:
        """Queues one of the tasks that must run alone, if a batch of `count` has no others left."""
        if self._cursor.active or not self._lone_tasks:
            return
        if self._picks is None:
            has_others = self._cursor.unstarted(count) > len(self._lone_tasks)
        else:  # Most rows may never start, and the next ones may depend on this result.
            has_others = self.has_attempt(count) or self.has_judge or self.has_delayed
        if not has_others:
            self._enqueue(*self._lone_tasks.popleft())

    def update_pick(self) -> None:
        """Gives the cursor's pick the choice and the rivals that follow from the results."""
        if self._picks is not None:
            self._cursor.pick = self._picks.pick()

    def _enqueue(self, index: int, result: TaskResult) -> None:
        if result.repeats:
            self._new_repeats.append((index, result))
        else:
            self._make_ready(index, result)

    def _make_ready(self, index: int, result: TaskResult) -> None:
        if result.judged_next is None:
            self._attempts.add_waiting(index, result)
        else:
            self._waiting_judges.append(index)

    def advance(self, now_s: float) -> None:
        """Begins the delays of new repeats, and ends those that are over."""
        while self._new_repeats:
            index, result = self._new_repeats.pop()
            heappush(self._delayed, (now_s + REPEAT_DELAYS_S[result.repeats - 1], index, result))
        while self._delayed and self._delayed[0][0] <= now_s:
            _, index, result = heappop(self._delayed)
            self._make_ready(index, result)

    @property
    def has_delayed(self) -> bool:
        return bool(self._new_repeats or self._delayed)

    @property
    def has_judge(self) -> bool:
        """Whether the next job runs only a judge."""
        return bool(self._waiting_judges)

    def has_attempt(self, count: int) -> bool:
        """Returns whether a batch of `count` tasks has an attempt that is not delayed."""
        return self._attempts.has_attempt(count)

    def has_room(self, config: ProcessConfig, spending: Spending) -> bool:
        """Returns whether the total covers the next job. A judge starts anyway: most are free."""
        return self.has_judge or self._attempts.has_room(config, spending)

    def describe_cost(self, config: ProcessConfig, spending: Spending) -> str:
        return self._attempts.describe_cost(config, spending)

    def take(self, config: ProcessConfig, spending: Spending) -> int:
        """Makes the next task active, and returns its index. Requires `has_room`."""
        self._cursor.position += 1
        if not self.has_judge:
            return self._attempts.take(config, spending)
        index = self._waiting_judges.popleft()
        self._running_judges.add(index)
        self._cursor.requeued -= 1
        self._cursor.active.add(index)
        return index

    def set_aside(self, index: int) -> None:
        """Stops reserving part of the total for an active task, by counting it as a judge."""
        if index not in self._running_judges:
            self._running_judges.add(index)
            self._attempts.finish(index)

    def finish(self, index: int, result: TaskResult) -> None:
        if index in self._running_judges:
            self._running_judges.remove(index)
        else:
            self._attempts.finish(index)
        self.add(index, result)
