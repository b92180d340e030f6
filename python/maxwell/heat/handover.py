"""The handshake that commits a process migration.

The target has already reserved capacity. The source now identifies the process, and the target
accepts or rejects it. Lost requests are retried, and duplicates are idempotent.
"""

from __future__ import annotations

from math import ceil
from typing import TYPE_CHECKING, Final

from maxwell.heat.wire import DEAL, HEADER_BYTES, Deal, Kind

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.heat.node import HeatNode
    from maxwell.heat.records import Move

TRIES: Final = 6
TAKEN_MAX: Final = 4_096


class HandOvers:
    """Runs one node's incoming and outgoing migration handshakes.

    Args:
        take: called with the sender and an incoming request; returns whether to accept it.
        done: called with an outgoing move and whether the target accepted it.
    """

    def __init__(
        self,
        node: HeatNode,
        *,
        take: Callable[[int, Deal], bool],
        done: Callable[[Move, bool], None],
    ) -> None:
        self._node = node
        self._take = take
        self._done = done
        self._open: dict[int, tuple[Move, int]] = {}
        self._taken: dict[tuple[int, int, int], None] = {}

    def start(self, move: Move) -> None:
        """Sends a handover request to the migration target."""
        self._open[move.process] = (move, 0)
        self._name(move)

    def _name(self, move: Move) -> None:
        process = self._node.hosted.get(move.process)
        if process is not None:
            milli = max(-32_768, min(32_766, round(process.ln_value * 1_000)))
            watts = min(ceil(process.watts), 65_535)
            payload = DEAL.pack(move.target, move.process, watts, milli, move.deal)
            self._node.send_signed(move.target, Kind.HANDOVER, payload)

    def retry(self) -> None:
        """Retries unanswered requests up to `TRIES` times. Call once per sensor reading."""
        for number, (move, tries) in list(self._open.items()):
            if tries >= TRIES:
                del self._open[number]
                self._done(move, False)
            else:
                self._open[number] = (move, tries + 1)
                if tries:
                    self._name(move)

    def receive(self, kind: int, sender: int, data: bytes) -> None:
        """Handles a handover request or response."""
        deal = Deal._make(DEAL.unpack_from(data, HEADER_BYTES))
        if deal.other != self._node.node:
            return
        if kind == Kind.TAKEN:
            found = self._open.get(deal.process)
            if found is not None and found[0].target == sender:
                del self._open[deal.process]
                self._done(found[0], deal.deal != 0)
            return
        # Include the reservation ID: the same process may return under a new reservation.
        named = (sender, deal.deal, deal.process)
        taken = named in self._taken or self._take(sender, deal)
        if taken:
            self._taken[named] = None
            if len(self._taken) > TAKEN_MAX:
                del self._taken[next(iter(self._taken))]
        payload = DEAL.pack(sender, deal.process, deal.watts, 0, int(taken))
        self._node.send_signed(sender, Kind.TAKEN, payload)
