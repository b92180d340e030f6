"""Raw samples from the driver, and the cumulative readings computed from them."""

from __future__ import annotations

from typing import Final, Literal

import msgspec

from maxwell.energy.gpu.inventory import PROBLEMS

POLL_NS: Final = 100_000_000
"""The polling period. Most cards update their sensors at the same rate."""

Source = Literal["counter", "instant_power", "power_usage"]
Gap = Literal["reset", "lost", "hung", "unsupported"]


class Sample(msgspec.Struct, frozen=True, kw_only=True, tag=True):
    """One poll of a card. A value is None if the card does not report it."""

    uuid: str
    at_ns: int
    """CLOCK_MONOTONIC just before the counter was read."""
    counter_uj: int | None = None
    power_mw: int | None = None
    power_source: Source = "instant_power"
    power_limit_mw: int | None = None
    utilisation_percent: int = 0
    pids: tuple[int, ...] = ()
    mps: bool = False
    lost: bool = False


class Reading(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a watched card. Totals never decrease, so callers bill their differences."""

    uuid: str
    at_ns: int = 0
    """CLOCK_MONOTONIC of the last successful sample."""
    total_uj: int = 0
    counter_uj: int | None = None
    """The card's own count, which also advances while the card is not watched."""
    above_idle_uj: int = 0
    integrated_uj: int = 0
    """The integral of `power_mw`, for comparison with the counter."""
    power_mw: int | None = None
    idle_mw: int | None = None
    """None until it has been measured. `above_idle_uj` does not advance before then."""
    idle_shared: bool = False
    """Whether a process was on the card while idle power was measured."""
    idle_unknown: bool = False
    """Whether `idle_mw` is zero because the card has been busy since watching began."""
    pids: tuple[int, ...] = ()
    """Compute and graphics processes. In a container, these may be the host's IDs."""
    mps: bool = False
    source: Source = "counter"
    counter_frozen: bool = False
    mismatch_percent: int = 0
    """The difference between the counter and integrated power, if it exceeds the tolerance."""
    gap: Gap | None = None
    """Set while the card cannot be read. Its energy since `at_ns` is unknown, not zero."""
    gaps: int = 0
    """The number of gaps so far. A reset is counted here but never appears in `gap`."""
    last_gap: Gap | None = None

    @property
    def gap_message(self) -> str | None:
        """A message that explains `last_gap`."""
        return self.last_gap and f"{self.uuid} {PROBLEMS[self.last_gap]}"

    def covers(self, moment_ns: int) -> bool:
        """Returns whether the totals include the energy up to a moment, or a gap prevents that."""
        return self.gap is not None or self.at_ns >= moment_ns + POLL_NS
