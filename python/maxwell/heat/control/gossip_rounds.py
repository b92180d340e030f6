"""Runs gossip rounds and the failure detector, and averages the peers' temperatures."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.heat.control.power_report_audit import AccusationLayer
from maxwell.heat.events import Timer, TimerKind
from maxwell.heat.gossip import trimmed_mean
from maxwell.heat.membership import Membership, Swim
from maxwell.heat.settings import FRESH_MIN, HEAT_JITTER, HEAT_PERIOD_MS
from maxwell.heat.wire import Kind

if TYPE_CHECKING:
    from maxwell.heat.control.packet_framing import HeatNodeParams

DELAY_FILTER: Final = 0.05
MEAN_WINDOW_ROUNDS: Final = 60
"""Seconds over which the peers' mean temperature is averaged."""
SEEDS_MAX: Final = 16
SEED_CONTACT_PROBABILITY: Final = 1 / 16
"""Probability per second of sending this node's thermal report to a seed node."""
PROBE_REFRESH_TICKS: Final = 3
"""Failure detector ticks between updates of the list of peers to probe."""
ACTUATION_DELAY_S: Final = 2.5
"""Control loop delay from filtering, slew limiting and migration, excluding gossip latency."""


class GossipLayer(AccusationLayer):
    """Publishes this node's thermal state and tracks the thermal state of its peers."""

    def __init__(self, setup: HeatNodeParams) -> None:
        super().__init__(setup)
        self.membership: Membership = setup.membership or Swim(self.node, self._rng)
        self.delay_s = ACTUATION_DELAY_S + 2.5
        self._seeds = setup.seeds
        self._mean_samples = 0
        self._membership_ticks = 0

    def add_seeds(self, nodes: list[int]) -> None:
        """Adds bootstrap nodes to contact when few peers are known, keeping the latest sixteen."""
        for node in nodes:
            if node != self.node and node not in self._seeds:
                self._seeds = (*self._seeds, node)[-SEEDS_MAX:]

    def _tick_heat(self, now_ms: int) -> None:
        """Runs one gossip round and schedules the next."""
        jitter = 1 + HEAT_JITTER * (2 * self._rng.random() - 1)
        self.out.timers.append(Timer(now_ms + int(HEAT_PERIOD_MS * jitter), TimerKind.HEAT))
        own = self._own_entry(now_ms)
        plane = self.plane
        messages = plane.messages(now_ms, own)
        for to, payload, count in messages:
            self._send(to, Kind.HEAT, payload, count)
        isolated = len(messages) < min(len(self._seeds), 3)
        if isolated or (self._seeds and self._rng.random() < SEED_CONTACT_PROBABILITY):
            # Contact seeds while too few peers are known, and occasionally afterwards so that the
            # cluster rejoins after a partition.
            payload = own + b"\0\0"
            for to in self._rng.sample(self._seeds, min(3 if isolated else 1, len(self._seeds))):
                self._send(to, Kind.HEAT, payload, 1)
        for proof in plane.proofs:
            for to, _, _ in messages:
                self._send(to, Kind.PROOF, proof)
        plane.proofs.clear()
        self._mean_heat(now_ms)
        if self.outlets is not None:
            self._check_outlets(now_ms, self.outlets)
        self._spread_accusation()

    def _mean_heat(self, now_ms: int) -> None:
        """Updates the peers' mean normalised temperature and the estimated control loop delay."""
        settings = self.settings
        known = list(self.plane.table.values())
        if self.counters.quarantined:
            known = [k for k in known if not self.quarantine.is_quarantined(now_ms, k.node)]
        # Trimming drops outliers, so clamping the mean replaces clamping each value.
        mean = trimmed_mean([k.entry.t_hat_cc for k in known], settings.trim)
        if mean is None:
            self.h_mean = None
            return
        h = (mean / 100 - settings.reference_c) / (settings.trip_c - settings.reference_c)
        h = min(max(h, 0.0), 2.0)
        # Average over time: a single view may oversample dishonest nodes by chance.
        small = self.h_mean is None or len(known) < FRESH_MIN
        self._mean_samples = 1 if small else min(self._mean_samples + 1, MEAN_WINDOW_ROUNDS)
        before = h if self.h_mean is None else self.h_mean
        self.h_mean = before + (h - before) / self._mean_samples
        age_s = now_ms / 1_000 - sum([k.birth_ms for k in known]) / len(known) / 1_000
        self.delay_s += (ACTUATION_DELAY_S + age_s - self.delay_s) * DELAY_FILTER

    def _tick_membership(self, now_ms: int) -> None:
        membership = self.membership
        self._membership_ticks += 1
        if self._membership_ticks % PROBE_REFRESH_TICKS == 1:
            membership.watch(self.plane.table)
        for to, kind, payload in membership.tick(now_ms):
            self._send(to, Kind(kind), payload)
        due = max(membership.next_ms(now_ms), now_ms + 50)
        self.out.timers.append(Timer(due, TimerKind.MEMBERSHIP))
