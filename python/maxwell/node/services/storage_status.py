"""Tracks whether the node can write its state."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.errors import MaxwellError, NodeError
from maxwell.node.storage.disk_reserve import DISK_FULL

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.engine.auction_engine import AuctionEngine
    from maxwell.node.storage.state import PersistentState

DISK_CHECK_INTERVAL_S: Final = 1.0


class StorageStatus:
    """Knows whether the disk is full and whether commits are failing."""

    def __init__(self, engine: AuctionEngine, persistent: PersistentState, state: Path) -> None:
        self._engine = engine
        self._persistent = persistent
        self._state = state
        self._clock = engine.clock.source
        self._disk_checked_s = 0.0
        self.error: MaxwellError | None = None
        """The storage error that currently blocks writes, if any."""

    @property
    def problem(self) -> str:
        """See `api.Node.problem`."""
        if self._persistent.store.is_disk_full:
            return DISK_FULL
        return "" if self.error is None else self.error.message

    def poll(self) -> None:
        """Checks the free space if a check is due."""
        if self._clock.monotonic_s() - self._disk_checked_s >= DISK_CHECK_INTERVAL_S:
            self.check_disk()

    def check_disk(self) -> None:
        self._disk_checked_s = self._clock.monotonic_s()
        if (reserve := self._persistent.store.reserve) is not None:
            reserve.check()

    def require_writable(self) -> None:
        """Raises the storage error, if there is one."""
        if self.error is not None:
            raise self.error

    def require_space(self, *, is_batch: bool) -> None:
        """Leaves the disk's reserve to the jobs that are already running.

        A daemon with space of its own refuses only batches, which would not start. A single job is
        how the operator of a node image frees its disk.
        """
        self.check_disk()
        reserve = self._persistent.store.reserve
        if reserve is None or not reserve.is_full:
            return
        if is_batch or not reserve.is_full_only_for_jobs:
            raise NodeError(
                f"the node is not accepting work: {DISK_FULL}",
                code="MX2007",
                hint=f"free some space for {self._state}; the node then resumes accepting work",
            )

    def on_commit_failed(self, error: MaxwellError) -> None:
        """Blocks writes and job starts until a commit succeeds."""
        self.error = error
        self._engine.start_gate.is_blocked = True

    def on_committed(self) -> None:
        self.error = None
        self._engine.start_gate.on_commit()
