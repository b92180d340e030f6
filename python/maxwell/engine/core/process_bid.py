"""The engine's copy of the terms on which a process bids."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.units import PPM

if TYPE_CHECKING:
    from maxwell.config import ProcessConfig
    from maxwell.market.bid_multiplier import Quality


class ProcessBid:
    """The inputs of the bids that the engine computes: for model calls and for a VM's snapshot."""

    def __init__(self, config: ProcessConfig) -> None:
        self.explicit_ppm = config.bid_ppm
        """The explicit bid that the owner or the process itself has set last, if any."""
        self.urgency_millis = config.urgency_millis
        """The urgency that the owner or the process itself has set last."""
        self.horizon_uj = 1
        """The energy over which automatic bids spread the balance."""
        self.opening_credits = 0
        """The full balance, from which the default horizon is derived."""
        self.quality: Quality | None = None
        """Shared by the processes of a bidder, if `quality_bits_per_joule` is set."""
        self.has_least_multiplier = False
        """Whether it yields the cores, because its batch is beyond its share."""
        self.thermal_quota_ppm = PPM
        """The share of each core that the node's temperature leaves to automatic bidders."""

    @property
    def quality_ppm(self) -> int:
        """The bid multiplier of the process's bidder."""
        return PPM if self.quality is None else self.quality.ppm
