"""Restart policies with exponential backoff.

The delay doubles after each exit, which keeps crash loops cheap, and resets after a stable run. The
same account funds every attempt.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from maxwell.engine.core.process import ProcessEntry
    from maxwell.records.states import Outcome

BACKOFF_NS_MIN: Final = 100_000_000
BACKOFF_NS_MAX: Final = 60_000_000_000
BACKOFF_RESET_NS: Final = 10_000_000_000
"""Run time after which the backoff resets."""
_RESTART_OUTCOMES: Final[dict[str, frozenset[Outcome] | None]] = {
    "never": frozenset(),
    "lost": frozenset({"lost"}),
    "always": None,
}


class RestartTracker:
    """Tracks restart backoff for each process."""

    def __init__(self) -> None:
        self._backoffs_ns: dict[int, int] = {}
        """The delay before each process's latest restart, by process number."""
        self._suppressed: set[int] = set()

    def suppress(self, entry: ProcessEntry) -> None:
        """Prevents the restart of a process that was killed deliberately."""
        if entry.config.restart != "never":
            self._suppressed.add(entry.number)

    def backoff_ns(self, entry: ProcessEntry) -> int | None:
        """Returns the delay before restarting an exited process, or None for no restart."""
        last_ns = self._backoffs_ns.pop(entry.number, 0)
        is_suppressed = entry.limit_reached or entry.number in self._suppressed
        self._suppressed.discard(entry.number)
        outcomes = _RESTART_OUTCOMES[entry.config.restart]
        assert entry.exit_status is not None
        if is_suppressed or (outcomes is not None and entry.exit_status.outcome not in outcomes):
            return None
        began_ns = max(entry.registered_ns, entry.config.start_after_ns)
        if entry.ended_ns - began_ns >= BACKOFF_RESET_NS:
            last_ns = 0
        return min(max(BACKOFF_NS_MIN, 2 * last_ns), BACKOFF_NS_MAX)

    def record_attempt(self, entry: ProcessEntry, delay_ns: int) -> None:
        """Records the delay before a restart, from which the next delay is computed."""
        self._backoffs_ns[entry.number] = delay_ns
