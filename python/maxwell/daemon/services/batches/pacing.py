"""Asks the call scheduler whether the model provider has room for more of a batch's jobs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.batch.core.total import has_pacing_limit

if TYPE_CHECKING:
    from maxwell.config import ProcessConfig
    from maxwell.engine.auction_engine import AuctionEngine

ROOM_MAX: Final = 32
"""Maximum number of a paced batch's jobs that the cluster may start before it asks again."""


class ProviderPacing:
    """Paces the batches that have a dollar limit and no fixed `parallel`."""

    def __init__(self, engine: AuctionEngine) -> None:
        self._engine = engine

    def is_paced(self, config: ProcessConfig) -> bool:
        """Returns whether the call scheduler decides when a batch's jobs start."""
        if not (config.has_default_parallel and config.command):
            return False
        ledger = self._engine.economy.ledger
        return has_pacing_limit(config) or ledger.limits_dollars(config.account)

    def request_start(self, name: str, active: int) -> bool:
        """Asks for one more job, which lets the batch's window grow; returns whether it fits."""
        calls = self._engine.model_calls
        return calls is None or calls.may_start(name, active)

    def weighted_starts(self, name: str, active: int) -> int | None:
        """Returns how many more jobs a batch's weight lets it start; None if it sets no limit."""
        calls, cpu_shares = self._engine.model_calls, self._engine.cpu_shares
        limits = (
            None if calls is None else calls.weighted_starts(name, active),
            None if cpu_shares is None else cpu_shares.starts(name),
        )
        return min((starts for starts in limits if starts is not None), default=None)

    def refused_batches(self) -> list[str]:
        """Returns the batches, paced or not, whose credit at the provider may be exhausted."""
        calls = self._engine.model_calls
        return [] if calls is None else calls.refused_batches()

    def request_starts(self, name: str, active: int) -> int:
        """Returns how many jobs of a paced batch this node may claim from the cluster."""
        starts = 0
        while starts < ROOM_MAX and self.request_start(name, active + starts):
            starts += 1
        return starts
