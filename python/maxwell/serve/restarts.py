"""Restart policies with exponential backoff.

The delay doubles after each exit, which keeps crash loops cheap, and resets after a stable run. The
same account funds every attempt.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from maxwell.node.entry import Entry
    from maxwell.records.states import Outcome

PAUSE_NS_MIN: Final = 100_000_000
PAUSE_NS_MAX: Final = 60_000_000_000
STEADY_NS: Final = 10_000_000_000
"""Run time after which the backoff resets."""
LATER: Final = frozenset({"lost", "always"})
"""Restart policies under which a process resumes after a daemon restart."""
_WANTED: Final[dict[str, frozenset[Outcome] | None]] = {
    "never": frozenset(),
    "lost": frozenset({"lost"}),
    "always": None,
}


class Restarts:
    """Tracks restart backoff for each process."""

    def __init__(self) -> None:
        self._pauses_ns: dict[int, int] = {}
        """The delay that preceded each restarted attempt, by process number."""
        self._unwanted: set[int] = set()

    def refrain(self, entry: Entry) -> None:
        """Prevents the restart of a process that was killed deliberately."""
        if entry.config.restart != "never":
            self._unwanted.add(entry.number)

    def pause_ns(self, entry: Entry) -> int | None:
        """Returns the delay before restarting an exited process, or None for no restart."""
        last_ns = self._pauses_ns.pop(entry.number, 0)
        is_unwanted = entry.limit_reached or entry.number in self._unwanted
        self._unwanted.discard(entry.number)
        endings = _WANTED[entry.config.restart]
        assert entry.death is not None
        if is_unwanted or (endings is not None and entry.death.outcome not in endings):
            return None
        began_ns = max(entry.taken_in_ns, entry.config.start_after_ns)
        if entry.ended_ns - began_ns >= STEADY_NS:
            last_ns = 0
        return min(max(PAUSE_NS_MIN, 2 * last_ns), PAUSE_NS_MAX)

    def began(self, entry: Entry, pause_ns: int) -> None:
        """Records the backoff delay of a new attempt."""
        self._pauses_ns[entry.number] = pause_ns
