"""A node's local thermal state: sensor estimates, processes, spare power and price.

`measure` passes each reading on: `estimate` predicts the temperature, `law` prices it against the
peers' mean, and `admission` derives the spare power. `guard` caps the power, and `machine` has the
state, which `evacuation` explains and changes through the methods under "States".
"""

from __future__ import annotations

from math import inf, isfinite
from typing import TYPE_CHECKING, Final

from maxwell.heat.evacuation_planner import offered_w
from maxwell.heat.gossip import trimmed_mean
from maxwell.heat.gossip_entry import State
from maxwell.heat.migration_admission import AdmissionControl
from maxwell.heat.overheat_state_machine import DistressStateMachine
from maxwell.heat.price import PriceLaw, mean_share, relative_heat, target_ln_price
from maxwell.heat.settings import FRESH_MIN
from maxwell.heat.temperature_filter import ThermalEstimate
from maxwell.heat.throttle import Guard

if TYPE_CHECKING:
    from maxwell.heat.counters import HeatCounters
    from maxwell.heat.events import Hosted, Reading
    from maxwell.heat.settings import HeatSettings


LOCKOUT_MS: Final = 2_000  # How long a process waits to try again after a failed move.
PROCESSES_MAX: Final = 4_096
MEAN_WINDOW_ROUNDS: Final = 60
"""Seconds over which the peers' mean temperature is averaged."""


class HostState:
    """Tracks the local machine's thermal state and hosted processes. Sends nothing."""

    def __init__(
        self, settings: HeatSettings, counters: HeatCounters, node: int, zone: int, nodes: int
    ) -> None:
        self.settings = settings
        self.node = node
        self.zone = zone
        self.nodes = nodes
        self.estimate = ThermalEstimate(settings, counters)
        self.law = PriceLaw(settings)
        self.guard = Guard(
            settings.trip_c, settings.dynamic_w_max, is_modelled=settings.is_modelled
        )
        self.admission = AdmissionControl(settings)
        self.machine = DistressStateMachine(settings)
        self.hosted: dict[int, Hosted] = {}
        self.asleep = False
        self.limit_w = inf
        """This node's share of a derated power feed; infinite otherwise."""
        self.h_mean: float | None = None
        """Time-averaged trimmed mean of the peers' normalised temperatures; None without peers."""
        self.meter_w = 0.0
        self.headroom_w = 0.0
        """The extra power that the node can accept, including power already reserved."""
        self._counters = counters
        self._mean_samples = 0

    # Processes.

    def add(self, now_ms: int, process: Hosted) -> None:
        assert len(self.hosted) < PROCESSES_MAX, "too many processes on this node"
        process.since_ms = now_ms
        process.moving = False
        process.unpaid_ms = 0
        self.hosted[process.process] = process

    def remove(self, process: int) -> None:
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
        self._counters.offers_taken += 1
        return True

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

    # Power.

    def load_w(self) -> float:
        """Returns the unthrottled power of the running processes."""
        return sum([p.watts for p in self.hosted.values() if not p.frozen and not p.moving])

    def cap_w(self) -> float:
        """Returns the dynamic power cap: the lower of the thermal and power feed limits."""
        return max(0.0, min(self.guard.cap_w, self.limit_w - self.settings.idle_w))

    def excess_w(self) -> float:
        """Returns the load above the power feed limit."""
        if self.limit_w == inf:
            return 0.0
        return self.load_w() - (self.limit_w - self.settings.idle_w)

    def wanted_w(self) -> float:
        """Returns the load that the node needs to shed."""
        if self.state == State.DISTRESS:
            return self.load_w()
        return max(0.0, self.excess_w()) if self.state == State.DRAINING else 0.0

    def free_w(self) -> float:
        return self.headroom_w - self.admission.reserved_w()

    def offerable_w(self) -> float:
        """Returns the spare power to offer to an overheating peer."""
        return offered_w(self.settings, self.free_w())

    def grant(self, now_ms: int, sender: int, watts: float) -> int | None:
        """Reserves power for a peer's process; returns the reservation ID, or None if refused."""
        if self.asleep:
            return None
        return self.admission.request(now_ms, sender, watts, self.free_w())

    # Temperature and price.

    def measure(self, now_ms: int, reading: Reading) -> tuple[float, float]:
        """Takes in a reading, and returns the seconds since the previous one and `own_heat`."""
        settings, estimate = self.settings, self.estimate
        dt = estimate.update(now_ms, reading.t_c, reading.power_w, reading.inlet_c)
        if isfinite(reading.meter_w):
            self.meter_w = reading.meter_w
        h = self.own_heat()
        self.law.step(dt, h, self.reference_heat(h))
        load_w = self.load_w()
        self.headroom_w = self.admission.headroom_w(
            inlet_c=estimate.inlet_c,
            resistance_k_per_w=estimate.resistance_k_per_w,
            power_w=estimate.power_w,
            load_w=load_w,
        )
        if self.limit_w != inf:
            room = self.limit_w - settings.idle_w - load_w
            self.headroom_w = max(0.0, min(self.headroom_w, room))
        self.admission.step(now_ms, self.headroom_w)
        return dt, h

    def own_heat(self) -> float:
        """Returns the normalised temperature predicted 20 seconds ahead, which sets the price.

        The value is 0 at the reference temperature and 1 at the thermal trip point.
        """
        return relative_heat(self.settings, self.estimate.t_hat_c)

    def observe_peers(self, t_hats_cc: list[int]) -> None:
        """Updates `h_mean` from the peers' predicted temperatures, in 0.01 °C."""
        settings = self.settings
        # Trimming drops outliers, so clamping the mean replaces clamping each value.
        mean = trimmed_mean(t_hats_cc, settings.trim)
        if mean is None:
            self.h_mean = None
            return
        h = (mean / 100 - settings.reference_c) / (settings.trip_c - settings.reference_c)
        h = min(max(h, 0.0), 2.0)
        # Average over time: a single view may oversample dishonest nodes by chance.
        small = self.h_mean is None or len(t_hats_cc) < FRESH_MIN
        self._mean_samples = 1 if small else min(self._mean_samples + 1, MEAN_WINDOW_ROUNDS)
        before = h if self.h_mean is None else self.h_mean
        self.h_mean = before + (h - before) / self._mean_samples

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

    @property
    def ln_price(self) -> float:
        """The local energy price as ln(price / cost)."""
        return self.law.ln_price

    def average_ln_price(self) -> float:
        """Returns ln(price / cost) for a node that is at the peers' mean temperature.

        If a peer suspected of false reports advertises a lower price, this value is used instead.
        """
        h_mean = self.h_mean or 0.0
        return target_ln_price(self.settings, h_mean, self.reference_heat(h_mean))

    def posted_ln_price(self, now_ms: int) -> float:
        """Returns the advertised energy price as ln(price / cost); infinity if refusing work."""
        del now_ms  # Used by simulator policies.
        if self.admission.closed or self.asleep:
            return inf
        return self.law.ln_price

    def figures(self, now_ms: int) -> dict[str, float]:
        """Returns the metrics to gossip to peers."""
        return {
            "t_c": self.estimate.t_c,
            "t_hat_c": self.estimate.t_hat_c,
            "t_in_c": self.estimate.inlet_c,
            "power_w": self.estimate.power_w,
            "meter_w": self.meter_w,
            "headroom_w": 0.0 if self.admission.closed else max(0.0, self.free_w()),
            "ln_price": self.posted_ln_price(now_ms),
            "resistance_k_per_w": self.estimate.resistance_k_per_w,
            "wanted_w": self.wanted_w(),
            "offer_w": self.admission.reserved_w(),
        }

    # States.

    @property
    def state(self) -> State:
        return self.machine.state

    @property
    def is_healthy(self) -> bool:
        return self.machine.state in (State.OK, State.WARM)

    @property
    def is_evacuating(self) -> bool:
        return self.machine.state in (State.DISTRESS, State.DRAINING)

    @property
    def is_near_trip(self) -> bool:
        """Whether the node is about to reach its temperature limit.

        If so, all processes must stop, even those that peers have offered to take.
        """
        settings, estimate = self.settings, self.estimate
        left_k = settings.trip_c - estimate.t_c
        soon = estimate.time_to_trip_s() < settings.freeze_time_to_trip_s
        return soon or left_k < settings.freeze_below_trip_k

    def distress_reason(self) -> str:
        """Returns why the node must be evacuated, or an empty string if it is healthy."""
        return self.machine.distress_reason(self.estimate)

    def seconds_in_state(self, now_ms: int) -> float:
        return (now_ms - self.machine.entered_ms) / 1_000

    def stay_healthy(self, now_ms: int, h: float) -> None:
        """Selects OK or WARM by the normalised temperature, and continues any ramp-up."""
        self.machine.state = State.WARM if h > self.settings.barrier_start else State.OK
        if self.admission.ramp < 1.0:
            self.admission.ramp = self.machine.ramp(now_ms)

    def close(self, now_ms: int, state: State, reason: str) -> None:
        """Enters DISTRESS or DRAINING and stops accepting processes."""
        if reason == "fan":
            self.estimate.learn_fault()
        self.machine.enter(now_ms, state, reason)
        self.admission.closed = True

    def reopen(self, now_ms: int) -> None:
        """Ends DRAINING and accepts processes again."""
        self.machine.enter(now_ms, State.OK, "drained")
        self.admission.closed = False

    def suspend(self, now_ms: int) -> None:
        self.machine.enter(now_ms, State.ASLEEP, "empty")
        self.asleep = True

    def wake_if_cool(self, now_ms: int) -> bool:
        """Ends ASLEEP if the host has been cool for long enough; returns whether it did."""
        if not self.machine.cooled(now_ms, self.estimate):
            return False
        self.machine.recover(now_ms)
        self.admission.closed = False
        self.admission.ramp = self.machine.ramp(now_ms)
        self.asleep = False
        self.guard.cap_w = self.settings.dynamic_w_max
        return True
