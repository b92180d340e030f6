"""The exponential backoff of restarts.

The delay doubles after each exit, which keeps crash loops cheap, and resets after a stable run. The
same account funds every attempt.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.records.attempts import BACKOFF_NS_MAX, BACKOFF_NS_MIN, BACKOFF_RESET_NS

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry


class RestartTracker:
    """Tracks restart backoff for each process."""

    def __init__(self) -> None:
        self._backoffs_ns: dict[int, int] = {}
        """The delay before each process's latest restart, by process number."""

    def forget(self, entry: ProcessEntry) -> None:
        """Drops the backoff of a process that will not restart."""
        self._backoffs_ns.pop(entry.number, None)

    def backoff_ns(self, entry: ProcessEntry) -> int:
        """Returns the delay before restarting an exited process."""
        last_ns = self._backoffs_ns.pop(entry.number, 0)
        began_ns = max(entry.registered_ns, entry.config.start_after_ns)
        if entry.ended_ns - began_ns >= BACKOFF_RESET_NS:
            last_ns = 0
        return min(max(BACKOFF_NS_MIN, 2 * last_ns), BACKOFF_NS_MAX)

    def record_attempt(self, entry: ProcessEntry, delay_ns: int) -> None:
        """Records the delay before a restart, from which the next delay is computed."""
        self._backoffs_ns[entry.number] = delay_ns
