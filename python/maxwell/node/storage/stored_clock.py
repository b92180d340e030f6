"""Keeps the node's clock (`maxwell.records.node_clock`) in the state database."""

from __future__ import annotations

import logging
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Final

from maxwell.errors import NodeError
from maxwell.node.storage.database import Store
from maxwell.records.api.state_dir import DATABASE_FILE
from maxwell.records.node_clock import SETTLE_NS, ClockState, NodeClock
from maxwell.units import NS_PER_S

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.util.clock import Clock

IDLE_SAVE_NS: Final = 600 * NS_PER_S
"""The most steady time that an idle node forgets when its machine goes down."""
_TABLE: Final = "clock"

_log = logging.getLogger(__name__)


class StoredClock:
    """Loads and saves the engine's clock.

    Args:
        written_s: when a database without a stored clock was last written; 0 if it is new.
    """

    def __init__(self, store: Store, written_s: float) -> None:
        self._store = store
        self._table = store.table(_TABLE, ClockState)
        state = self._table.load().get(0)
        if state is None and written_s:
            state = ClockState.at(int(written_s * NS_PER_S))
        self.clock: Final = NodeClock(store.clock, state)
        self._saved_ns = 0
        self._pending_s = 0  # A step of the system clock that the node's date has yet to follow.

    def stage(self) -> int:
        """Stages the clock for the next commit, and returns the seconds by which its date jumped.

        The caller must adjust whatever depends on the date in the same transaction.
        """
        step_s, pending_s = self.clock.settle(), self.clock.pending_step_s()
        if step_s:
            _log.warning("the node's date followed the system clock by %+d s", step_s)
        elif pending_s and pending_s != self._pending_s:
            _log.warning(
                "the system clock stepped by %+d s; the node's date follows if that lasts %d s",
                pending_s,
                SETTLE_NS // NS_PER_S,
            )
        now_ns = self.clock.steady_ns()
        interval_ns = NS_PER_S if self._store.is_changed else IDLE_SAVE_NS
        if step_s or pending_s != self._pending_s or now_ns - self._saved_ns >= interval_ns:
            self._table[0], self._saved_ns = self.clock.state, now_ns
        self._pending_s = pending_s
        return step_s


def read_clock(state: Path, source: Clock) -> NodeClock:
    """Returns a copy of the clock of a state directory, for another thread or process.

    If the database is unreadable, every age is zero, so that nothing expires.
    """
    if not (state / DATABASE_FILE).is_file():
        return NodeClock(source)
    with suppress(NodeError), closing(Store(state / DATABASE_FILE, is_read=True)) as store:
        rows = store.table(_TABLE, ClockState).load() if store.has_table(_TABLE) else {}
        return NodeClock(source, rows.get(0))
    return NodeClock(source, ClockState.at(0))
