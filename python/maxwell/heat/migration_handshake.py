"""The handshake that commits a process migration.

The target has already reserved capacity. The source now identifies the process, and the target
accepts or rejects it. Lost requests are retried, and duplicates are idempotent.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.heat.wire import DEAL, HEADER_BYTES, Kind, ReservationMessage

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.heat.controller import HeatNode
    from maxwell.heat.events import Move

RETRIES_MAX: Final = 6
ACCEPTED_MAX: Final = 4_096


class HandoverProtocol:
    """Runs one node's incoming and outgoing migration handshakes.

    Args:
        take: called with the sender and an incoming request; returns whether to accept it.
        done: called with an outgoing move and whether the target accepted it.
    """

    def __init__(
        self,
        node: HeatNode,
        *,
        take: Callable[[int, ReservationMessage], bool],
        done: Callable[[Move, bool], None],
    ) -> None:
        self._node = node
        self._take = take
        self._done = done
        self._pending: dict[int, tuple[Move, int]] = {}
        self._accepted: dict[tuple[int, int, int], None] = {}

    def start(self, move: Move) -> None:
        """Sends a handover request to the migration target."""
        self._pending[move.process] = (move, 0)
        self._send_request(move)

    def _send_request(self, move: Move) -> None:
        process = self._node.hosted.get(move.process)
        if process is not None:
            self._node.send_reservation(
                Kind.HANDOVER, move.target, move.process, process.watts, process.ln_value, move.deal
            )

    def retry(self) -> None:
        """Retries unanswered requests up to `RETRIES_MAX` times. Call once per sensor reading."""
        for number, (move, tries) in list(self._pending.items()):
            if tries >= RETRIES_MAX:
                del self._pending[number]
                self._done(move, False)
            else:
                self._pending[number] = (move, tries + 1)
                if tries:
                    self._send_request(move)

    def receive(self, kind: int, sender: int, data: bytes) -> None:
        """Handles a handover request or response."""
        deal = ReservationMessage._make(DEAL.unpack_from(data, HEADER_BYTES))
        if deal.other != self._node.node:
            return
        if kind == Kind.TAKEN:
            found = self._pending.get(deal.process)
            if found is not None and found[0].target == sender:
                del self._pending[deal.process]
                self._done(found[0], deal.deal != 0)
            return
        # Include the reservation ID: the same process may return under a new reservation.
        request_key = (sender, deal.deal, deal.process)
        taken = request_key in self._accepted or self._take(sender, deal)
        if taken:
            self._accepted[request_key] = None
            if len(self._accepted) > ACCEPTED_MAX:
                del self._accepted[next(iter(self._accepted))]
        self._node.send_reservation(Kind.TAKEN, sender, deal.process, deal.watts, 0.0, int(taken))
