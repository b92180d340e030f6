"""Keeps commands and VMs from running until their starts are durable.

Otherwise, recovery from a crash would run them again. Modules need no gate, because the daemon
commits before it sends messages to their cells.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable


class StartGate:
    """Tracks uncommitted starts. A supervisor starts up during the commit, so it rarely waits.

    Attributes:
        is_enabled: whether the engine has a state database.
        is_blocked: whether commits are failing, in which case pending jobs stay pending.
    """

    def __init__(self) -> None:
        self.is_enabled = False
        self.is_blocked = False
        self._uncommitted: dict[int, Callable[[], None] | None] = {}

    def add(self, pid: int) -> None:
        """Notes that the next commit records a process's start."""
        if self.is_enabled:
            self._uncommitted[pid] = None

    def when_committed(self, pid: int, run: Callable[[], None]) -> None:
        """Calls `run` once a process's start is committed, which may be now."""
        if pid in self._uncommitted:
            self._uncommitted[pid] = run
        else:
            run()

    def on_commit(self) -> None:
        """Lets every process that has been added run."""
        committed, self._uncommitted, self.is_blocked = self._uncommitted, {}, False
        for run in filter(None, committed.values()):
            run()
