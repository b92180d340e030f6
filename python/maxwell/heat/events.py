"""Input events and output decisions of `HeatNode`."""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple


class Hosted:
    """The thermal controller's state for one process.

    Attributes:
        process: process ID.
        watts: unthrottled power.
        ln_value: maximum bid, as ln(price / cost).
        since_ms: arrival time on this node.
        frozen: whether the process is paused and draws no power.
        moving: whether a migration is in progress.
        pinned: whether the process must be frozen instead of migrated.
        asked_ms: earliest time of the next reservation request.
        unpaid_ms: since when its bid has been below the price; 0 if it is not.
        avoid: up to four nodes that delivered less work than was paid for, each with the time at
            which its price penalty expires.
    """

    __slots__ = (
        "asked_ms",
        "avoid",
        "frozen",
        "ln_value",
        "moving",
        "pinned",
        "process",
        "since_ms",
        "unpaid_ms",
        "watts",
    )

    def __init__(self, process: int, watts: float, ln_value: float, since_ms: int) -> None:
        self.process = process
        self.watts = watts
        self.ln_value = ln_value
        self.since_ms = since_ms
        self.frozen = False
        self.moving = False
        self.pinned = False
        self.asked_ms = 0
        self.unpaid_ms = 0
        self.avoid: dict[int, int] = {}


class TimerKind(IntEnum):
    """The task that a timer triggers."""

    HEAT = 1
    DISTRESS = 2
    DECIDE = 3
    OFFER = 4
    REBID = 5


class Timer(NamedTuple):
    """A timer that the node requests. The caller passes it back to the node when it is due."""

    due_ms: int
    kind: TimerKind
    argument: int = 0


class Reading(NamedTuple):
    """Input event: sensor values, sampled every 500 ms."""

    t_c: float
    power_w: float
    inlet_c: float
    meter_w: float


class Move(NamedTuple):
    """Decision to migrate a process to a node that reserved capacity for it."""

    process: int
    target: int
    deal: int
    forced: bool


class Freeze(NamedTuple):
    """Decision to snapshot and stop a local process."""

    process: int
    why: str


class Thaw(NamedTuple):
    """Decision to resume a frozen process locally."""

    process: int


class Suspend(NamedTuple):
    """Decision to suspend the evacuated host, reducing its power to 10 W."""


class Wake(NamedTuple):
    """Decision to wake the suspended host."""


class Distress(NamedTuple):
    """Notification that this node is overheating or that its power feed has lost capacity."""

    reason: str
    wanted_w: float


class Alarm(NamedTuple):
    """Notification that a cooling or power zone is failing, from this node or a peer."""

    zone: int
    own: bool


Decision = Move | Freeze | Thaw | Suspend | Wake | Distress | Alarm


class Outputs:
    """Pending packets, timers and decisions. The caller clears them after handling."""

    __slots__ = ("decisions", "packets", "timers")

    def __init__(self) -> None:
        self.packets: list[tuple[int, bytes]] = []
        self.timers: list[Timer] = []
        self.decisions: list[Decision] = []

    def clear(self) -> None:
        self.packets.clear()
        self.timers.clear()
        self.decisions.clear()
