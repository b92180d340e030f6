"""Spreads alerts about overheating nodes and failing cooling or power zones."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.heat.events import Alarm, TimerKind
from maxwell.heat.gossip_entry import State
from maxwell.heat.settings import DISTRESS_TICK_MS
from maxwell.heat.wire import Kind

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.heat.control.gossip_rounds import GossipRounds
    from maxwell.heat.control.host_state import HostState
    from maxwell.heat.control.outbox import Outbox
    from maxwell.heat.gossip import GossipView
    from maxwell.heat.overheat_alerts import DistressGossip, Rumour


ALARM_TTL_MS: Final = 60_000


class AlertRelay:
    """Starts and relays alerts, and tracks the zones that are failing."""

    def __init__(
        self,
        host: HostState,
        outbox: Outbox,
        view: GossipView,
        gossip: GossipRounds,
        rumours: DistressGossip,
    ) -> None:
        self._host = host
        self._settings = host.settings
        self._outbox = outbox
        self._view = view
        self._gossip = gossip
        self._rumours = rumours
        self._alarms: dict[int, int] = {}
        """Expiry time in milliseconds of each zone's alarm."""
        self._distressed: dict[int, int] = {}  # When each node of this zone last sent an alert.
        self._is_timer_set = False

    def broadcast_distress(self, now_ms: int) -> None:
        """Notifies peers that this node needs to shed load."""
        wire = self._gossip.own_entry(now_ms)
        if self._rumours.start(now_ms, wire, self._host.estimate.time_to_trip_s()):
            self._distressed[self._host.node] = now_ms
            self._maybe_alarm(now_ms)
            self._send_queued(now_ms)

    def receive(
        self, now_ms: int, data: bytes, count: int, on_new: Callable[[int, Rumour], None]
    ) -> None:
        """Handles a DISTRESS packet, and calls `on_new` with the time and each new alert."""
        for rumour in self._rumours.receive(now_ms, data, count):
            self._on_rumour(now_ms, rumour)
            on_new(now_ms, rumour)
        self._schedule(now_ms)

    def on_timer(self, now_ms: int) -> None:
        self._is_timer_set = False
        self._send_queued(now_ms)

    def _send_queued(self, now_ms: int) -> None:
        """Sends queued overheating alerts, repeating every 200 ms until none remain."""
        if not self._rumours.busy:
            return
        for to, payload, count in self._rumours.tick(now_ms, self._gossip.peers()):
            self._outbox.send(to, Kind.DISTRESS, payload, count)
        self._schedule(now_ms)

    def _schedule(self, now_ms: int) -> None:
        if self._rumours.busy and not self._is_timer_set:
            self._is_timer_set = True
            self._outbox.set_timer(now_ms + DISTRESS_TICK_MS, TimerKind.DISTRESS)

    def _on_rumour(self, now_ms: int, rumour: Rumour) -> None:
        """Handles a new alert about an overheating peer or a failing cooling or power zone."""
        entry = rumour.entry
        if rumour.alarm:
            self._alarm(now_ms, entry.zone, own=False)
        else:
            known = self._view.table.get(entry.node)
            if known is not None and (entry.boot, entry.seq) > (known.boot, known.seq):
                self._view.upsert(rumour.birth_ms, rumour.wire, entry, known)
            if entry.zone == self._host.zone:
                self._distressed[entry.node] = now_ms
                self._maybe_alarm(now_ms)

    # Zone alarms.

    def alarmed_zones(self, now_ms: int) -> set[int]:
        """Returns the zones with an active alarm."""
        return {zone for zone, until_ms in self._alarms.items() if until_ms > now_ms}

    def zone_alarmed(self, now_ms: int) -> bool:
        """Returns whether an alarm is active for this node's zone."""
        return self._alarms.get(self._host.zone, 0) > now_ms

    def _maybe_alarm(self, now_ms: int) -> None:
        """Raises a zone alarm if this node and two others in its cooling or power zone evacuate."""
        if not self._host.is_evacuating:
            return
        for node in [n for n, at in self._distressed.items() if now_ms - at > ALARM_TTL_MS]:
            del self._distressed[node]
        members = len(self._distressed)
        if members >= self._settings.alarm_members and not self.zone_alarmed(now_ms):
            self.raise_alarm(now_ms)

    def raise_alarm(self, now_ms: int) -> None:
        """Broadcasts to the cluster that this node's zone is failing."""
        if self._rumours.start(now_ms, self._gossip.own_entry(now_ms, State.ALARM), 0.0):
            self._alarm(now_ms, self._host.zone, own=True)
            self._send_queued(now_ms)

    def _alarm(self, now_ms: int, zone: int, *, own: bool) -> None:
        if len(self._alarms) >= 64:
            del self._alarms[next(iter(self._alarms))]
        self._alarms[zone] = now_ms + ALARM_TTL_MS
        self._outbox.decide(Alarm(zone, own))
