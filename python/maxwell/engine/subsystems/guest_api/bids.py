"""Applies the bids that commands set for themselves."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.config.validation import BID_CAP_FACTOR
from maxwell.engine.subsystems.guest_api.messages import ApiError
from maxwell.units import PPM

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.subsystems.guest_api.messages import Json, SetBid


class GuestBids:
    """Sends a command's bid to its worker, unless the command's owner has paused it.

    `entry.config` keeps the owner's bid, which applies again after a restart.

    Args:
        reserve_ppm: the node's configured minimum bid.
        minimum_ppm: returns the current minimum bid, which thermal control may have raised.
    """

    def __init__(
        self, engine: EngineContext, reserve_ppm: int, minimum_ppm: Callable[[], int]
    ) -> None:
        self._engine = engine
        self._reserve_ppm = reserve_ppm
        self.minimum_ppm = minimum_ppm
        self._bidders: set[ProcessEntry] = set()

    def set(self, entry: ProcessEntry, request: SetBid) -> Json:
        """Changes a command's bid or urgency.

        Raises:
            ApiError: the bid is invalid, or the owner has paused the command.
        """
        bid_ppm, urgency = request.bid_ppm, request.urgency
        if (bid_ppm is None) == (urgency is None):
            raise ApiError("invalid_request", "set exactly one of `bid_ppm` and `urgency`")
        # A lower bid would pause the command, which could then never raise it again.
        least, most = self._reserve_ppm, BID_CAP_FACTOR * self._reserve_ppm
        if bid_ppm is not None and not least <= bid_ppm <= most:
            raise ApiError(
                "invalid_request",
                f"the bid must be from {least / PPM:g} to {most / PPM:g} credits/µJ "
                f"(`bid_ppm` from {least} to {most})",
            )
        if self._is_paused(entry):
            raise ApiError(
                "paused_by_owner",
                f"the owner's bid of {entry.config.bid_ppm} ppm is below the minimum of "
                f"{self.minimum_ppm()} ppm, so only the owner can change it",
            )
        millis = None if urgency is None else round(urgency * 1_000)
        self._send(entry, bid_ppm, millis)
        self._bidders.add(entry)
        return {"bid_ppm": bid_ppm, "urgency": None if millis is None else millis / 1_000}

    def restore_pauses(self) -> None:
        """Restores the owner's bid of commands that a higher minimum bid should have paused."""
        for entry in list(filter(self._is_paused, self._bidders)):
            self._send(entry, entry.config.bid_ppm, entry.config.urgency_millis)
            self.forget(entry)

    def forget(self, entry: ProcessEntry) -> None:
        self._bidders.discard(entry)

    def _is_paused(self, entry: ProcessEntry) -> bool:
        return entry.config.bid_ppm is not None and entry.config.bid_ppm < self.minimum_ppm()

    def _send(self, entry: ProcessEntry, bid_ppm: int | None, urgency_millis: int | None) -> None:
        entry.bid.explicit_ppm = bid_ppm
        if urgency_millis is not None:
            entry.bid.urgency_millis = urgency_millis
        fields = {"pid": entry.pid, "bid_ppm": bid_ppm, "urgency_millis": urgency_millis}
        self._engine.send(entry, {"op": "bid", **fields})
