"""Decides when a node steps aside, which means that it takes no work, and when it returns.

A problem with storage or with starting jobs begins at its `_since_ms`. It is cleared by the first
report after its `_until_ms`, which each further report of a storage problem postpones.
"""

from __future__ import annotations

from typing import Final

HANDOVER_MS: Final = 10_000
"""A node keeps its accounts through a shorter problem, as when one job fills its disk and exits."""
CALM_MS_MIN: Final = 2_000
CALM_MS_MAX: Final = 30_000
"""Storage must work for as long as it had failed, within these bounds, before the node returns."""
FAILED_STARTS_MAX: Final = 3
"""A node steps aside once this many jobs in a row have failed to start on it, but not elsewhere."""
REST_MS_MIN: Final = 60_000
REST_MS_MAX: Final = 960_000
"""Bounds of the doubling time after which such a node tries jobs again."""


class Health:
    """Tracks this node's storage and failed starts.

    Attributes:
        has_storage_problem: whether the engine's latest report named one.
        successes: counts the attempts that have run on this node.
    """

    def __init__(self) -> None:
        self.has_storage_problem = False
        self.successes = 0
        self._storage_problem = self._start_problem = ""
        self._storage_since_ms = self._storage_until_ms = 0
        self._unwritable_since_ms: int | None = None
        self._failed_starts: set[str] = set()
        self._rest_ms = REST_MS_MIN
        self._start_since_ms = self._start_until_ms = 0

    @property
    def problem(self) -> str:
        """See `NodeRow.problem`."""
        return self._storage_problem or self._start_problem

    @property
    def had_storage_problem(self) -> bool:
        """Whether storage has failed so recently that the node has not returned yet."""
        return bool(self._storage_problem)

    @property
    def can_commit(self) -> bool:
        """Whether the engine can record exits."""
        return self._unwritable_since_ms is None

    def problem_ms(self, now_ms: int) -> int:
        """Returns for how long the node has had a problem, without the wait after its end."""
        if self._start_problem:
            return now_ms - self._start_since_ms
        return now_ms - self._storage_since_ms if self.has_storage_problem else 0

    def is_stuck(self, now_ms: int) -> bool:
        """Returns whether the engine has long been unable to record exits or to export a ledger."""
        since_ms = self._unwritable_since_ms
        return since_ms is not None and now_ms - since_ms >= HANDOVER_MS

    def on_report(self, problem: str, now_ms: int, *, can_commit: bool) -> None:
        """Handles the engine's periodic report of its storage."""
        self.has_storage_problem = bool(problem)
        if problem:
            if not self._storage_problem:
                self._storage_since_ms = now_ms
            self._storage_problem = problem
            calm_ms = min(CALM_MS_MAX, max(CALM_MS_MIN, now_ms - self._storage_since_ms))
            self._storage_until_ms = now_ms + calm_ms
        elif now_ms >= self._storage_until_ms:
            self._storage_problem = ""
        if can_commit or self.can_commit:  # Otherwise, keep the time of the first failure.
            self._unwritable_since_ms = None if can_commit else now_ms
        if now_ms >= self._start_until_ms:
            self._start_problem = ""

    def on_success(self) -> None:
        """Records that an attempt has run on this node."""
        self.successes += 1
        self._failed_starts.clear()
        if not self._start_problem:
            self._rest_ms = REST_MS_MIN

    def on_failed_start(self, job: str, reason: str, now_ms: int) -> None:
        """Records that a job failed to start on this node, and has since run on another."""
        if self._start_problem:
            return
        self._failed_starts.add(job)
        if len(self._failed_starts) >= FAILED_STARTS_MAX:
            self._failed_starts.clear()
            self._start_problem = f"jobs fail to start: {reason}"
            self._start_since_ms, self._start_until_ms = now_ms, now_ms + self._rest_ms
            self._rest_ms = min(REST_MS_MAX, 2 * self._rest_ms)
