"""The interface of the orders in which a batch can start its tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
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
        """Queues a task up to the cursor's `last_index`. The later ones are queued anyway."""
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
