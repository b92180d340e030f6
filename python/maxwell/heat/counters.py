"""Thermal gossip counters, shared by the CLI and the Prometheus exporter."""

from __future__ import annotations

from typing import Final

import msgspec

from maxwell.util.prometheus import HEAT_HELP, metric_lines


class HeatCounters(msgspec.Struct):
    """Monotonic gossip counters since the node started."""

    packets_in: int = 0
    packets_out: int = 0
    bytes_out: int = 0
    """Bytes sent, excluding encryption overhead."""
    malformed: int = 0
    """Packets with an invalid size, version or field value."""
    forged: int = 0
    """Signatures that do not verify."""
    unknown_key: int = 0
    stale: int = 0
    """Duplicate or outdated thermal reports and overheating alerts, including replays."""
    expired: int = 0
    """Thermal reports older than their time to live."""
    accepted: int = 0
    equivocations: int = 0
    """Proofs that a node signed two different entries with the same sequence number."""
    banned: int = 0
    """Packets and thermal reports from banned nodes."""
    rumours: int = 0
    rumours_dropped: int = 0
    """Distress messages dropped by the rate limit (one per node per minute) or a full queue."""
    offers_made: int = 0
    offers_taken: int = 0
    reserves: int = 0
    refusals: int = 0
    clock_jumps: int = 0
    readings_bad: int = 0
    quarantined: int = 0
    """Neighbours quarantined because their reported power contradicted their metered outlet."""
    doubted: int = 0
    """Nodes distrusted after accusations from three peers."""


_COUNTERS: Final = {
    "packets_in": "Gossip packets received",
    "packets_out": "Gossip packets sent",
    "bytes_out": "Gossip bytes sent, excluding encryption overhead",
    "malformed": "Malformed packets received",
    "forged": "Invalid signatures received",
    "unknown_key": "Messages from nodes with an unknown public key",
    "stale": "Duplicate or outdated thermal reports and alerts received",
    "expired": "Thermal reports received after their time to live",
    "accepted": "New thermal reports accepted",
    "equivocations": "Cases of a node signing two different reports with the same sequence number",
    "banned": "Packets and thermal reports received from banned nodes",
    "rumours": "New overheating alerts received",
    "rumours_dropped": "Overheating alerts dropped by the rate limit or a full queue",
    "offers_made": "Capacity offers sent to overheating peers",
    "offers_taken": "Incoming processes admitted against a reservation",
    "reserves": "Capacity reservations requested from peers",
    "refusals": "Capacity reservations rejected by peers",
    "clock_jumps": "Local clock jumps detected",
    "readings_bad": "Sensor readings rejected as invalid or stuck",
    "quarantined": "Neighbours quarantined because their reported power differed from their "
    "outlet meter",
    "doubted": "Nodes distrusted after three peers accused them of false reports",
}
_GAUGES: Final = {
    **HEAT_HELP,
    "inlet_celsius": "Estimated inlet air temperature",
    "power_watts": "Estimated power draw of the node",
    "headroom_watts": "Additional power that the node can accept",
    "load_watts": "Unthrottled power of the running processes",
    "cap_watts": "Current dynamic power cap",
    "ln_price": "Natural logarithm of the energy price relative to cost",
    "view_entries": "Peers in the gossip view",
    "state": "State of the node: 0 ok, 1 warm, 2 distress, 3 draining, 4 asleep",
}


def prometheus_lines(counters: HeatCounters, gauges: dict[str, float]) -> list[str]:
    """Formats a node's metrics in the Prometheus text format.

    Args:
        counters: exported as `maxwell_heat_<field>_total`.
        gauges: exported as `maxwell_heat_<name>`; names end in their unit.
    """
    lines: list[str] = []
    for name, value in msgspec.structs.asdict(counters).items():
        metric = f"maxwell_heat_{name}_total"
        lines += metric_lines(metric, "counter", _COUNTERS[name], [({}, str(value))])
    for name, number in gauges.items():
        # A status file written by another version may contain unknown gauges.
        text = _GAUGES.get(name, "Thermal controller metric")
        lines += metric_lines(f"maxwell_heat_{name}", "gauge", text, [({}, f"{number:.6g}")])
    return lines
