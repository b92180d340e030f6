"""The thermal state that status views and the node API report."""

from __future__ import annotations

import msgspec


class HeatView(msgspec.Struct, frozen=True, kw_only=True):
    """A snapshot of the node's thermal state at the end of an epoch."""

    temperature_mc: int | None
    """Filtered temperature in millidegrees Celsius; None without a valid sensor reading."""
    predicted_mc: int | None
    """Temperature predicted 20 s ahead, which determines the price."""
    reserve_ppm: int
    """The auction's reserve price."""
    cap_ppm: int
    """Fraction of the power cap that is currently issued as credits, in parts per million."""
    simulated: bool
    """Whether the temperature is modelled from metered power instead of read from a sensor."""
    sensor: str | None = None
    """The sensor name, such as `k10temp Tdie`."""
    trip_mc: int | None = None
    """The temperature limit of the sensor that is closest to its limit."""
    alarm: str = ""
    """The current reason to evacuate a node with a real sensor: `hot`, `rising` or `fan`."""
    warning: str | None = None
    """A problem with the sensor or its limit."""
    log_only: bool = False
    """Whether decisions are logged instead of applied."""
    proposed_share_ppm: int | None = None
    """With `log_only`, the share of each core to which jobs would be throttled."""
    proposed_cap_ppm: int | None = None
    """With `log_only`, the value that `cap_ppm` would have."""
