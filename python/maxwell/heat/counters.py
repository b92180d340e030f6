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
    """Duplicate or outdated entries and distress messages, including replays."""
    expired: int = 0
    """Entries older than their time to live."""
    accepted: int = 0
    equivocations: int = 0
    """Proofs that a node signed two different entries with the same sequence number."""
    banned: int = 0
    """Packets and entries of banned nodes."""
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
    "packets_in": "Packets that arrived",
    "packets_out": "Packets that were sent",
    "bytes_out": "Bytes of packets that were sent, before sealing",
    "malformed": "Packets that do not parse",
    "forged": "Signatures that do not verify",
    "unknown_key": "Entries of nodes whose key is not known",
    "stale": "Entries and rumours that were known already",
    "expired": "Entries older than their time to live",
    "accepted": "Entries that were new",
    "equivocations": "Proofs that a node signed two bodies under one number",
    "banned": "Packets and entries of banned nodes",
    "rumours": "Rumours of distress that were new",
    "rumours_dropped": "Rumours of distress that were refused",
    "offers_made": "Offers to take work",
    "offers_taken": "Offers that were reserved",
    "reserves": "Reservations that were asked for",
    "refusals": "Reservations that were refused",
    "clock_jumps": "Jumps of this machine's clock",
    "readings_bad": "Readings of the sensor that were not believed",
    "quarantined": "Neighbours at odds with their metered outlet",
    "doubted": "Nodes that three others accused",
}
_GAUGES: Final = {
    **HEAT_HELP,
    "inlet_celsius": "Estimated temperature of the air that the node takes in",
    "power_watts": "Estimated power that heats the node",
    "headroom_watts": "Power that the node could take on",
    "load_watts": "Power of the work on the node",
    "cap_watts": "Power that the node allows itself",
    "ln_price": "Natural logarithm of the price of a joule",
    "view_entries": "Nodes in view",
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
        text = _GAUGES.get(name, "A figure of the heat node")
        lines += metric_lines(f"maxwell_heat_{name}", "gauge", text, [({}, f"{number:.6g}")])
    return lines
