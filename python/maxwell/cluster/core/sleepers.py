"""Decides which sleeping processes free their cores.

A short sleep says little, because a job may read its input and then compute for hours. A process
is therefore idle only once two successive samples have found it asleep. Its siblings, which are
the other jobs of its batch or with its command line, are then expected to sleep for long as well.
Each still holds its cores until it is seen asleep, so jobs that compute never start without one.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from maxwell.cluster.core.state_schema import JobRow
    from maxwell.records.api.models import Process


class Sleepers:
    """Follows the samples of this node's processes. `find_row` returns a job's row by name."""

    def __init__(self, find_row: Callable[[str], JobRow | None]) -> None:
        self._find_row = find_row
        self._asleep: set[int] = set()
        self._asleep_twice: set[int] = set()
        self._majorities = Counter[str]()
        """For each group of siblings, its long sleepers less its members that compute."""

    def on_sample(self, processes: Iterable[Process]) -> None:
        """Records the states of all live processes."""
        before = self._asleep
        self._asleep = set()
        self._majorities.clear()
        for process in processes:
            if self._is_sleeping(process):
                self._asleep.add(process.pid)
            if process.state == "blocked" and process.pid in before:
                self._majorities[self._group_of(process)] += 1
            elif process.state in ("ready", "running"):
                self._majorities[self._group_of(process)] -= 1
        self._asleep_twice = before & self._asleep

    def expects_sleep(self, process: Process) -> bool:
        """Returns whether most of a process's siblings sleep for long."""
        return self._majorities[self._group_of(process)] > 0

    def is_idle(self, process: Process) -> bool:
        """Returns whether a process frees its cores."""
        if process.pid in self._asleep_twice:
            return True
        return process.state == "blocked" and self.expects_sleep(process)

    def _group_of(self, process: Process) -> str:
        row = self._find_row(process.name)
        return row.batch if row is not None and row.batch else process.what

    def _is_sleeping(self, process: Process) -> bool:
        if process.paused or process.state != "pending":
            return process.paused or process.state in ("blocked", "broke")
        # A node that cannot fund or start a batch's job must not go on to take the whole batch.
        row = self._find_row(process.name)
        return row is None or not row.batch or row.retry_delay_ns > 0
