"""Thermal control: temperature and price gossip, migration and evacuation.

The core does no I/O: `HeatNode.step(now_ms, input)` returns packets, timers and decisions. Public
names are imported lazily.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.util.lazy import lazy_names

if TYPE_CHECKING:
    from maxwell.heat.controller import HeatNode
    from maxwell.heat.counters import HeatCounters, prometheus_lines
    from maxwell.heat.events import (
        Alarm,
        Distress,
        Freeze,
        Hosted,
        Move,
        Outputs,
        Packet,
        Reading,
        Suspend,
        Thaw,
        Timer,
        TimerKind,
        Wake,
    )
    from maxwell.heat.gossip_entry import Entry, State
    from maxwell.heat.membership import Membership, Swim
    from maxwell.heat.price import PriceLaw, reserve_ppm
    from maxwell.heat.settings import HeatSettings
    from maxwell.heat.signing import (
        Ed25519Signer,
        KeyRing,
        Signer,
        StandInKeys,
        StandInSigner,
        Verdict,
        Verifier,
    )
    from maxwell.heat.throttle import Guard

_LAZY_EXPORTS: Final = {
    "maxwell.heat.counters": (
        "HeatCounters",
        "prometheus_lines",
    ),
    "maxwell.heat.gossip_entry": (
        "Entry",
        "State",
    ),
    "maxwell.heat.throttle": ("Guard",),
    "maxwell.heat.membership": (
        "Membership",
        "Swim",
    ),
    "maxwell.heat.controller": ("HeatNode",),
    "maxwell.heat.price": (
        "PriceLaw",
        "reserve_ppm",
    ),
    "maxwell.heat.events": (
        "Alarm",
        "Distress",
        "Freeze",
        "Hosted",
        "Move",
        "Outputs",
        "Packet",
        "Reading",
        "Suspend",
        "Thaw",
        "Timer",
        "TimerKind",
        "Wake",
    ),
    "maxwell.heat.settings": ("HeatSettings",),
    "maxwell.heat.signing": (
        "Ed25519Signer",
        "KeyRing",
        "Signer",
        "StandInKeys",
        "StandInSigner",
        "Verdict",
        "Verifier",
    ),
}
__getattr__, __dir__ = lazy_names(__name__, _LAZY_EXPORTS)

__all__ = [
    "Alarm",
    "Distress",
    "Ed25519Signer",
    "Entry",
    "Freeze",
    "Guard",
    "HeatCounters",
    "HeatNode",
    "HeatSettings",
    "Hosted",
    "KeyRing",
    "Membership",
    "Move",
    "Outputs",
    "Packet",
    "PriceLaw",
    "Reading",
    "Signer",
    "StandInKeys",
    "StandInSigner",
    "State",
    "Suspend",
    "Swim",
    "Thaw",
    "Timer",
    "TimerKind",
    "Verdict",
    "Verifier",
    "Wake",
    "prometheus_lines",
    "reserve_ppm",
]
