"""A node's local thermal state: sensor estimates, processes, spare power and price."""

from __future__ import annotations

from math import inf, isfinite
from typing import TYPE_CHECKING, Final

from maxwell.heat.control.packet_framing import MessagingLayer
from maxwell.heat.gossip_entry import State, entry_hash, make_entry
from maxwell.heat.migration_admission import AdmissionControl
from maxwell.heat.overheat_state_machine import DistressStateMachine
from maxwell.heat.price import PriceLaw, mean_share, relative_heat
from maxwell.heat.temperature_filter import ThermalEstimate
from maxwell.heat.throttle import Guard

if TYPE_CHECKING:
    from maxwell.heat.control.packet_framing import HeatNodeParams
    from maxwell.heat.events import Hosted, Reading

LOCKOUT_MS: Final = 2_000
PROCESSES_MAX: Final = 4_096


class HostStateLayer(MessagingLayer):
    """Tracks the local machine's thermal state and hosted processes."""

    def __init__(self, setup: HeatNodeParams) -> None:
        super().__init__(setup)
        self.zone = setup.zone
        self.estimate = ThermalEstimate(self.settings, self.counters)
        self.law = PriceLaw(self.settings)
        self.guard = Guard(self.settings.trip_c, self.settings.dynamic_w_max)
        self.admission = AdmissionControl(self.settings)
        self.machine = DistressStateMachine(self.settings)
        self.hosted: dict[int, Hosted] = {}
        self.asleep = False
        self.limit_w = inf
        """This node's share of a derated power feed; infinite otherwise."""
        self.h_mean: float | None = None
        """Time-averaged trimmed mean of the peers' normalised temperatures; None without peers."""
        self.meter_w = 0.0
        self._headroom_w = 0.0
        self._seq = 0
        self._prev = 0

    # Process notifications.

    def add(self, now_ms: int, process: Hosted) -> None:
        """Registers a process that started on this node."""
        assert len(self.hosted) < PROCESSES_MAX, "too many processes on this node"
        process.since_ms = now_ms
        process.moving = False
        process.unpaid_ms = 0
        self.hosted[process.process] = process

    def remove(self, process: int) -> None:
        """Removes a process that exited or migrated away."""
        self.hosted.pop(process, None)

    def bounced(self, now_ms: int, process: int) -> None:
        """Records a failed migration. The process stays frozen until it is placed again."""
        hosted = self.hosted.get(process)
        if hosted is not None:
            hosted.moving = False
            hosted.frozen = True
            hosted.asked_ms = now_ms + LOCKOUT_MS

    def stay(self, now_ms: int, process: int) -> None:
        """Cancels a migration that never started, leaving the process as it was."""
        hosted = self.hosted.get(process)
        if hosted is not None:
            hosted.moving = False
            hosted.asked_ms = now_ms + LOCKOUT_MS

    def arrive(self, source: int, deal: int, watts: float) -> bool:
        """Admits a migrating process if its reservation is valid; returns whether it did."""
        if self.asleep or self.machine.state in (State.DISTRESS, State.ASLEEP):
            return False
        if len(self.hosted) >= PROCESSES_MAX:
            return False
        if not self.admission.redeem(source, deal, watts):
            return False
        self.counters.offers_taken += 1
        return True

    def load_w(self) -> float:
        """Returns the unthrottled power of the running processes."""
        return sum([p.watts for p in self.hosted.values() if not p.frozen and not p.moving])

    def cap_w(self) -> float:
        """Returns the dynamic power cap: the lower of the thermal and power feed limits."""
        return max(0.0, min(self.guard.cap_w, self.limit_w - self.settings.idle_w))

    def _excess_w(self) -> float:
        if self.limit_w == inf:
            return 0.0
        return self.load_w() - (self.limit_w - self.settings.idle_w)

    def delivered(self, now_ms: int, process: int, ratio: float) -> None:
        """Records the fraction of paid-for work that a process received on this node.

        Below 90 %, the process becomes more likely to migrate: its migration decisions treat this
        node as more expensive. By default, the penalty adds 2 to ln(price / cost) for one minute.
        """
        hosted = self.hosted.get(process)
        if hosted is None or ratio >= 0.9:
            return
        if self.node not in hosted.avoid and len(hosted.avoid) >= 4:
            del hosted.avoid[next(iter(hosted.avoid))]
        hosted.avoid[self.node] = now_ms + int(self.settings.penalty_s * 1_000)

    # --- sensors ----------------------------------------------------------------------------

    def measure(self, now_ms: int, reading: Reading) -> tuple[float, float]:
        """Updates the thermal estimate, energy price and spare power from a sensor reading.

        Returns:
            The seconds since the previous reading, and the normalised temperature (`own_heat`).
        """
        settings, estimate = self.settings, self.estimate
        dt = estimate.update(now_ms, reading.t_c, reading.power_w, reading.inlet_c)
        if isfinite(reading.meter_w):
            self.meter_w = reading.meter_w
        h = self.own_heat()
        self.law.step(dt, h, self.reference_heat(h))
        load_w = self.load_w()
        self._headroom_w = self.admission.headroom_w(
            inlet_c=estimate.inlet_c,
            resistance_k_per_w=estimate.resistance_k_per_w,
            power_w=estimate.power_w,
            load_w=load_w,
        )
        if self.limit_w != inf:
            room = self.limit_w - settings.idle_w - load_w
            self._headroom_w = max(0.0, min(self._headroom_w, room))
        self.admission.step(now_ms, self._headroom_w)
        return dt, h

    def own_heat(self) -> float:
        """Returns the normalised temperature predicted 20 seconds ahead, which sets the price.

        The value is 0 at the reference temperature and 1 at the thermal trip point.
        """
        return relative_heat(self.settings, self.estimate.t_hat_c)

    def reference_heat(self, h: float) -> float:
        """Returns the reference against which the normalised temperature `h` is priced.

        A node above the reference charges more, and a node below it charges less. Without peers,
        returns `h`.

        The reference blends the peers' mean (weight 0.5, less in small clusters) with a constant.
        Nodes that see the same mean have the same reference, so the reference itself causes no
        migrations. The constant halves the effect of false reports.
        """
        if self.h_mean is None:
            return h
        share = mean_share(self.settings, self.nodes)
        return share * self.h_mean + (1 - share) * self.settings.nominal_h

    # Published state.

    def posted_ln_price(self, now_ms: int) -> float:
        """Returns the advertised energy price as ln(price / cost); infinity if refusing work."""
        del now_ms  # Used by simulator policies.
        if self.admission.closed or self.asleep:
            return inf
        return self.law.ln_price

    def figures(self, now_ms: int) -> dict[str, float]:
        """Returns the metrics to gossip to peers. Simulated dishonest nodes override this."""
        state = self.machine.state
        wanted_w = 0.0
        if state == State.DISTRESS:
            wanted_w = self.load_w()
        elif state == State.DRAINING:
            wanted_w = max(0.0, self._excess_w())
        free_w = max(0.0, self._headroom_w - self.admission.reserved_w())
        return {
            "t_c": self.estimate.t_c,
            "t_hat_c": self.estimate.t_hat_c,
            "t_in_c": self.estimate.inlet_c,
            "power_w": self.estimate.power_w,
            "meter_w": self.meter_w,
            "headroom_w": 0.0 if self.admission.closed else free_w,
            "ln_price": self.posted_ln_price(now_ms),
            "resistance_k_per_w": self.estimate.resistance_k_per_w,
            "wanted_w": wanted_w,
            "offer_w": self.admission.reserved_w(),
        }

    def _own_entry(self, now_ms: int, state: State | None = None) -> bytes:
        """Builds and signs this node's next thermal report for gossip (118 bytes)."""
        self._seq += 1
        entry = make_entry(
            state=self.machine.state if state is None else state,
            zone=self.zone,
            node=self.node,
            boot=self.boot,
            seq=self._seq,
            t_ms=now_ms,
            prev=self._prev,
            **self.figures(now_ms),
        )
        body = entry.pack()
        self._prev = entry_hash(body)
        return body + self._signer.sign(body)
