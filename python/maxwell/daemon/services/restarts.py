"""Restart policies with exponential backoff.

The delay doubles after each exit, which keeps crash loops cheap, and resets after a stable run. The
same account funds every attempt.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.engine.core.restart_policy import policy_restarts
from maxwell.records.attempts import BACKOFF_NS_MAX, BACKOFF_NS_MIN, BACKOFF_RESET_NS

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry


class RestartTracker:
    """Tracks restart backoff for each process."""

    def __init__(self) -> None:
        self._backoffs_ns: dict[int, int] = {}
        """The delay before each process's latest restart, by process number."""

    def is_suppressed(self, entry: ProcessEntry) -> bool:
        """Returns whether a process was killed deliberately or has reached a lifetime limit."""
        return entry.limit_reached or entry.job.kill_reason is not None

    def backoff_ns(self, entry: ProcessEntry) -> int | None:
        """Returns the delay before restarting an exited process, or None for no restart."""
        last_ns = self._backoffs_ns.pop(entry.number, 0)
        if self.is_suppressed(entry) or not policy_restarts(entry):
            return None
        began_ns = max(entry.registered_ns, entry.config.start_after_ns)
        if entry.ended_ns - began_ns >= BACKOFF_RESET_NS:
            last_ns = 0
        return min(max(BACKOFF_NS_MIN, 2 * last_ns), BACKOFF_NS_MAX)

    def record_attempt(self, entry: ProcessEntry, delay_ns: int) -> None:
        """Records the delay before a restart, from which the next delay is computed."""
        self._backoffs_ns[entry.number] = delay_ns
