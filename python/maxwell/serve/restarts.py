"""Which processes a node starts again after their end, and when.

The pause before it doubles each time, so that what fails at once costs little; who has lived for a
while starts over with a short one. The next life is paid like the first, by the same account.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from maxwell.node.entry import Entry
    from maxwell.records.states import Outcome

PAUSE_NS_MIN: Final = 100_000_000
PAUSE_NS_MAX: Final = 60_000_000_000
STEADY_NS: Final = 10_000_000_000
"""Who lived so long is not failing at once."""
LATER: Final = frozenset({"lost", "always"})
"""Policies of processes that live again when their node does."""
_WANTED: Final[dict[str, frozenset[Outcome] | None]] = {
    "never": frozenset(),
    "lost": frozenset({"lost"}),
    "always": None,
}


class Restarts:
    """Remembers how processes with a restart policy fared."""

    def __init__(self) -> None:
        self._pauses_ns: dict[int, int] = {}
        """The last pause before each life that was not the first, by number."""
        self._unwanted: set[int] = set()

    def refrain(self, entry: Entry) -> None:
        """Notes that somebody ended a process: it is not started again."""
        if entry.config.restart != "never":
            self._unwanted.add(entry.number)

    def pause_ns(self, entry: Entry) -> int | None:
        """Returns how long to wait before a process that ended lives again; None for never."""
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
        """Notes another life."""
        self._pauses_ns[entry.number] = pause_ns
