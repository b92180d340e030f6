"""Runs gossip rounds and averages the peers' temperatures."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.heat.events import TimerKind
from maxwell.heat.gossip_entry import State, entry_hash, make_entry
from maxwell.heat.settings import HEAT_JITTER, HEAT_PERIOD_MS
from maxwell.heat.wire import Kind

if TYPE_CHECKING:
    from random import Random

    from maxwell.heat.control.host_state import HostState
    from maxwell.heat.control.outbox import Outbox
    from maxwell.heat.gossip import GossipView
    from maxwell.heat.peer_quarantine import Quarantine

DELAY_FILTER: Final = 0.05
SEEDS_MAX: Final = 16
SEED_CONTACT_PROBABILITY: Final = 1 / 16
"""Probability per second of sending this node's thermal report to a seed node."""
ACTUATION_DELAY_S: Final = 2.5
"""Control loop delay from filtering, slew limiting and migration, excluding gossip latency."""


class GossipRounds:
    """Publishes this node's thermal state and tracks the thermal state of its peers."""

    def __init__(
        self,
        host: HostState,
        outbox: Outbox,
        view: GossipView,
        quarantine: Quarantine,
        rng: Random,
        seeds: tuple[int, ...],
    ) -> None:
        self._host = host
        self._outbox = outbox
        self._view = view
        self._quarantine = quarantine
        self._rng = rng
        self._seeds = seeds
        self.delay_s = ACTUATION_DELAY_S + 2.5
        """The estimated delay of the control loop."""
        self.seq = 0
        """The sequence number of this node's latest entry."""
        self._prev = 0

    def add_seeds(self, nodes: list[int]) -> None:
        """Adds bootstrap nodes to contact when few peers are known, keeping the latest sixteen."""
        for node in nodes:
            if node != self._outbox.node and node not in self._seeds:
                self._seeds = (*self._seeds, node)[-SEEDS_MAX:]

    def peers(self) -> list[int]:
        """Returns the nodes in the view, or the seeds if it is empty."""
        return list(self._view.table) or list(self._seeds)

    def own_entry(self, now_ms: int, state: State | None = None) -> bytes:
        """Builds and signs this node's next thermal report for gossip (118 bytes)."""
        self.seq += 1
        entry = make_entry(
            state=self._host.state if state is None else state,
            zone=self._host.zone,
            node=self._outbox.node,
            boot=self._outbox.boot,
            seq=self.seq,
            t_ms=now_ms,
            prev=self._prev,
            **self._host.figures(now_ms),
        )
        body = entry.pack()
        self._prev = entry_hash(body)
        return self._outbox.signed(body)

    def tick(self, now_ms: int) -> None:
        """Runs one gossip round and schedules the next."""
        jitter = 1 + HEAT_JITTER * (2 * self._rng.random() - 1)
        self._outbox.set_timer(now_ms + int(HEAT_PERIOD_MS * jitter), TimerKind.HEAT)
        own = self.own_entry(now_ms)
        view = self._view
        messages = view.messages(now_ms, own)
        for to, payload, count in messages:
            self._outbox.send(to, Kind.HEAT, payload, count)
        isolated = len(messages) < min(len(self._seeds), 3)
        if isolated or (self._seeds and self._rng.random() < SEED_CONTACT_PROBABILITY):
            # Contact seeds while too few peers are known, and occasionally afterwards so that the
            # cluster rejoins after a partition.
            payload = own + b"\0\0"  # The entry, with an age of 0.
            for to in self._rng.sample(self._seeds, min(3 if isolated else 1, len(self._seeds))):
                self._outbox.send(to, Kind.HEAT, payload, 1)
        for proof in view.proofs:
            for to, _, _ in messages:
                self._outbox.send(to, Kind.PROOF, proof)
        view.proofs.clear()
        self._mean_heat(now_ms)

    def _mean_heat(self, now_ms: int) -> None:
        """Updates the peers' mean normalised temperature and the estimated control loop delay."""
        known = self._quarantine.without_quarantined(now_ms, list(self._view.table.values()))
        self._host.observe_peers([k.entry.t_hat_cc for k in known])
        if self._host.h_mean is not None:
            age_s = now_ms / 1_000 - sum([k.birth_ms for k in known]) / len(known) / 1_000
            self.delay_s += (ACTUATION_DELAY_S + age_s - self.delay_s) * DELAY_FILTER
