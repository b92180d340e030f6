"""A vectorised approximation of the thermal controller for 10,000 to 100,000 nodes.

Applies the production control rules to arrays every 500 ms, using the simulator's thermal model. It
omits packets (peer data is instead 0.5 to 5.5 s old), signatures, dishonest nodes and network
faults. Alarm propagation uses the production code up to 10,000 nodes and arrays beyond.
`tests/lab/heat/test_sim.py` compares both simulators at 100 nodes.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import numpy as np

from maxwell.errors import ConfigError
from maxwell.heat.control.gossip_rounds import ACTUATION_DELAY_S
from maxwell.heat.control.host_state import LOCKOUT_MS
from maxwell.heat.evacuation_planner import FREEZE_DEADLINE_S, offered_w, refill_evacuation_budget
from maxwell.heat.migration_admission import power_headroom_w, refilled_w
from maxwell.heat.numeric import at_least, low_pass
from maxwell.heat.overheat_state_machine import is_hot, is_warming
from maxwell.heat.price import (
    mean_share,
    next_ln_price,
    price_impact_ln,
    redecide_s,
    relative_heat,
    target_ln_price,
)
from maxwell.heat.price_loop_stability import loop_gain_per_s, margins
from maxwell.heat.temperature_filter import (
    POWER_FILTER_S,
    RESISTANCE_FILTER_S,
    RISE_K_MIN,
    cooling_fails,
    measured_resistance,
    momentary_resistance,
)
from maxwell.heat.throttle import (
    FILTER_S,
    RELEASE_K,
    SLOPE_FILTER_S,
    over_threshold_k,
    recovered_cap_w,
    throttled_cap_w,
)
from maxwell.lab.heat.sim.alarm_propagation import ROUNDS_MAX, spread_alarm
from maxwell.lab.heat.sim.metrics import HeatReport
from maxwell.lab.heat.thermal_model import Plant

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from maxwell.lab.heat.sim.engine import SimConfig

SUPPORTED: Final = frozenset({"steady", "fan-death", "ten-percent", "overload", "gossip-off"})
POLICIES: Final = frozenset({"ours", "ticketed", "no-discount", "guard-only", "forced-only"})
TICK_S: Final = 0.1
CONTROL_TICKS: Final = 5
DT: Final = TICK_S * CONTROL_TICKS
DRAWS: Final = 8  # How often random peers are drawn again in search of one with room.
ASK_AFTER_S: Final = 2.0
"""Time in distress after which a process that fits no offer requests capacity directly."""
HISTORY: Final = 11
"""Number of 500 ms history steps, covering data ages from 0.5 to 5.5 s."""
DELAY_S: Final = ACTUATION_DELAY_S + 2.5
"""Price loop delay: the actuation delay plus about half the maximum data age."""
SPREAD_CORES_MAX: Final = 10_000
OK, DISTRESS, ASLEEP = 0, 1, 2


class VectorModel:
    """A cluster as arrays, indexed by node (`i`, or `j` for a target) or by process (`p`).

    Every 100 ms, `run_vector` calls `guard`, then `control` on every fifth tick, and then advances
    the plant. A node goes from `OK` to `DISTRESS` in `_update_states`, and to `ASLEEP` once
    `_evacuate` has emptied it. It never wakes. A process that is not `running` is `cold`, or has
    a `target`, which it reaches in the next control step.

    A process moves for one of three reasons: it finds a cheaper node (`_market`), its node is in
    distress (`_evacuate`), or it is frozen and looks for a place (`_rebid`). Only a move against
    an offer has its watts `reserved` in advance. Any other move must pass `_admit` at its target.
    """

    def __init__(self, config: SimConfig) -> None:
        if config.scenario.name not in SUPPORTED or config.policy.name not in POLICIES:
            raise ConfigError(
                f"the vectorised model does not support scenario {config.scenario.name!r} with "
                f"policy {config.policy.name!r}",
                code="MX1006",
                hint="use --model cores, or choose a supported scenario "
                f"({', '.join(sorted(SUPPORTED))}) and policy ({', '.join(sorted(POLICIES))})",
            )
        self.config = config
        n = config.nodes
        self.rng = np.random.Generator(np.random.PCG64(config.seed))
        model = config.plant
        self.plant = Plant(n, model, self.rng)
        self.plant.supply_c = self.plant.supply_c + config.scenario.supply_k
        self._make_processes(n)
        self.plant.load_w = self._loads()
        self.plant.settle(600)
        self.t_f = self.plant.t_die_c.copy()  # The suffix `_f` marks a low-pass filtered reading.
        self.power_f = self.plant.power_w.copy()
        self.sink = self.t_f - config.settings.die_resistance_k_per_w * self.power_f
        self.slope = np.zeros(n)  # How fast `sink`, the heat sink's temperature, rises, in K/s.
        self.resistance = (self.t_f - self.plant.inlet_c) / self.power_f
        self.fault_s = np.zeros(n)  # For how long the cooling has seemed to fail.
        self.ln_price = np.zeros(n)
        self.state = np.zeros(n, dtype=np.int8)
        self.entered_s = np.zeros(n)  # When the node entered `DISTRESS`.
        self.tokens = np.full(n, config.settings.token_w_max)  # Rate-limits arrivals, in watts.
        self.reserved = np.zeros(n)  # The watts of `headroom` (spare power) promised in offers.
        self.headroom = np.zeros(n)
        self.guard_t = self.t_f.copy()
        self.guard_slope = np.zeros(n)
        self.prices = np.zeros((HISTORY, n))  # `ln_price` by age and node, as gossip shows it.
        self.rooms = np.zeros((HISTORY, n))  # Likewise, the headroom that is not reserved.
        self.offers: dict[int, dict[int, float]] = {}  # Watts left, by node in distress and peer.
        self.moves = self.forced = self.frozen = self.refusals = 0
        self.now_s = 0.0
        self.h_mean = 0.5
        self.h = np.full(n, 0.5)
        """Predicted normalised temperature of each node."""

    def _make_processes(self, n: int) -> None:
        config, rng = self.config, self.rng
        count = int(config.scenario.utilisation * config.plant.dynamic_w_max * n / 24.9)
        self.watts = np.round(np.clip(rng.lognormal(np.log(22), 0.5, count), 5, 70))
        self.ln_value = np.maximum(rng.normal(1.2, 0.5, count), 0.5)
        # Approximate admission control: pick the less loaded of two nodes, in batches.
        self.home = np.zeros(count, dtype=np.int64)  # The node that each process is on.
        loads = np.zeros(n)
        for start in range(0, count, max(1, n // 8)):
            chunk = slice(start, min(count, start + max(1, n // 8)))
            pair = rng.integers(0, n, (2, chunk.stop - chunk.start))
            lower: NDArray[np.bool_] = loads[pair[0]] <= loads[pair[1]]
            better = np.empty(len(lower), dtype=np.int64)
            better[lower] = pair[0][lower]
            better[~lower] = pair[1][~lower]
            full = loads[better] > 200
            better[full] = np.argsort(loads)[: int(full.sum())]
            self.home[chunk] = better
            np.add.at(loads, better, self.watts[chunk])
        self.running = np.ones(count, dtype=bool)
        self.cold = np.zeros(count, dtype=bool)  # Frozen, until `_rebid` has found it a node.
        self.since = np.full(count, -60.0)  # When it arrived on its node.
        self.target = np.full(count, -1, dtype=np.int64)  # The node that it is moving to, or -1.
        self.next_request_s = np.zeros(count)

    def _loads(self) -> NDArray[np.float64]:
        on = self.running
        sums = np.bincount(self.home[on], self.watts[on], minlength=self.config.nodes)
        return sums.astype(np.float64)

    def control(self) -> None:
        """Filters the sensors, sets and publishes prices, and then moves processes, for 500 ms."""
        s, plant = self.config.settings, self.plant
        die, power, inlet = plant.read()
        self.power_f = low_pass(self.power_f, power, DT, POWER_FILTER_S)
        self.t_f = low_pass(self.t_f, die, DT, s.filter_s)
        sink = die - s.die_resistance_k_per_w * self.power_f
        before, self.sink = self.sink, low_pass(self.sink, sink, DT, s.filter_s)
        self.slope = low_pass(self.slope, (self.sink - before) / DT, DT, s.slope_filter_s)
        self.h = h = relative_heat(s, self.t_f + s.lead_s * self.slope)
        self.h_mean = float(np.mean(np.sort(h)[len(h) // 4 : len(h) - len(h) // 4]))
        share = mean_share(s, self.config.nodes)
        reference = share * self.h_mean + (1 - share) * s.nominal_h
        target = target_ln_price(s, h, reference)
        self.ln_price = next_ln_price(s, self.ln_price, target, DT)
        self._learn(inlet)
        self.headroom = power_headroom_w(
            s,
            inlet_c=plant.inlet_c,
            resistance_k_per_w=self.resistance,
            power_w=self.power_f,
            load_w=plant.load_w,
        )
        self.headroom[self.state != OK] = 0
        self.tokens = refilled_w(s, self.tokens, self.headroom, DT)
        self.prices = np.roll(self.prices, 1, axis=0)
        self.rooms = np.roll(self.rooms, 1, axis=0)
        self.prices[0] = self.ln_price
        self.rooms[0] = self.headroom - self.reserved
        self._update_states()
        self._arrive()
        if self.config.policy.market and not self.config.scenario.gossip_off:
            self._market()
        self._evacuate()
        self._rebid()
        plant.load_w = self._loads()

    def _learn(self, inlet: NDArray[np.float64]) -> None:
        """Learns each steady node's thermal resistance, above which a failing fan stands out."""
        s = self.config.settings
        rise = at_least(self.t_f - inlet, RISE_K_MIN)
        steady = (np.abs(self.slope) < 0.05) & (self.power_f > 2 * s.suspend_w)
        measured = measured_resistance(s, rise, at_least(self.power_f, 1.0))
        learnt = self.resistance + (measured - self.resistance) * DT / RESISTANCE_FILTER_S
        self.resistance = np.where(steady, learnt, self.resistance)
        self.momentary = momentary_resistance(s, rise, self.power_f, self.slope)
        failing = cooling_fails(s, self.momentary, self.resistance, inlet, self.power_f)
        self.fault_s = np.where(failing, self.fault_s + DT, 0)

    def _update_states(self) -> None:
        s = self.config.settings
        ok = self.state == OK
        fan = self.fault_s >= s.fault_confirm_s
        eta = (s.trip_c - self.t_f) / np.maximum(self.slope, 1e-3)  # Seconds to the trip point.
        rising = is_warming(s, self.t_f, self.slope) & (eta < s.distress_horizon_s)
        for i in np.flatnonzero(ok & (is_hot(s, self.t_f) | fan | rising)):
            self.state[i] = DISTRESS
            self.entered_s[i] = self.now_s
            self.resistance[i] = max(self.resistance[i], self.momentary[i])
            self._collect_offers(int(i))

    def _collect_offers(self, i: int) -> None:
        """Collects capacity offers for overheating node `i`, cheapest first.

        About 16 of the 120 notified peers make an offer.
        """
        s, policy = self.config.settings, self.config.policy
        self.offers[i] = {}
        if self.config.scenario.gossip_off or not policy.distress:
            return
        n = self.config.nodes
        reached = self.rng.choice(n, min(n - 1, 120), replace=False)
        chance = s.offers_wanted / max(1, len(reached) - 1)
        reached = reached[self.rng.random(len(reached)) < chance]
        if policy.priced:
            reached = reached[np.argsort(self.ln_price[reached], kind="stable")]
        for j in reached:
            room = offered_w(s, float(self.headroom[j] - self.reserved[j]))
            if j != i and self.state[j] == OK and room >= s.suspend_load_w:
                self.reserved[j] += room
                self.offers[i][int(j)] = float(room)

    def _arrive(self) -> None:
        """Completes the migrations started in the previous step."""
        done = np.flatnonzero(self.target >= 0)
        for p in done:
            j = int(self.target[p])
            self.target[p] = -1
            if self.state[j] == OK:
                self.home[p] = j
                self.running[p] = True
                self.cold[p] = False
                self.since[p] = self.now_s
            else:
                self.cold[p] = True

    def _start_migration(self, p: int, j: int) -> None:
        self.running[p] = False
        self.target[p] = j

    def _pairs(self, movers: NDArray[np.int64]) -> tuple[NDArray[np.int64], NDArray[np.float64]]:
        """Returns, for each process, the cheaper of two random nodes and the ln(price) seen there.

        Uses outdated prices to model gossip delay. The target is -1 if neither node has capacity.
        """
        n, rng = self.config.nodes, self.rng
        pick = rng.integers(0, n, (2, len(movers)))
        age = rng.integers(0, HISTORY, (2, len(movers)))
        price = self.prices[age, pick].copy()
        room = self.rooms[age, pick] >= self.watts[movers]
        price[~room | (pick == self.home[movers]) | (self.state[pick] != OK)] = np.inf
        best = np.argmin(price, axis=0)
        columns = np.arange(len(movers))
        seen = price[best, columns]
        return np.where(np.isfinite(seen), pick[best, columns], -1), seen

    def _admit(self, p: int, j: int) -> bool:
        watts = float(self.watts[p])
        if self.tokens[j] <= 0 or self.headroom[j] - self.reserved[j] < watts:
            self.refusals += 1
            return False
        self.tokens[j] -= watts
        self.headroom[j] -= watts
        return True

    def redecide(self) -> NDArray[np.float64]:
        """Returns each node's mean interval between migration decisions, in seconds."""
        return redecide_s(self.config.settings, self.plant.load_w, DELAY_S)

    def _market(self) -> None:
        """Runs one round of price-driven migration.

        Each node that is due to decide may move the process that gains most to one of two random
        peers.
        """
        s, n = self.config.settings, self.config.nodes
        ready = self.running & (self.since <= self.now_s - s.residence_s)
        ready &= self.state[self.home] == OK
        chance = DT / self.redecide()
        draws = np.flatnonzero(ready & (self.rng.random(len(self.home)) < chance[self.home]))
        if not len(draws):
            return
        deciders = np.unique(self.home[draws])
        slot = np.full(n, -1)  # Each node's position in `deciders`, or -1.
        slot[deciders] = np.arange(len(deciders))
        own = np.flatnonzero(ready & (slot[self.home] >= 0))  # The deciders' movable processes.
        at = slot[self.home[own]]  # For each of those, the position of its node in `deciders`.
        least = np.full(len(deciders), np.inf)  # The watts of each decider's smallest process.
        np.minimum.at(least, at, self.watts[own])
        pick = self.rng.integers(0, n, (2, len(deciders)))
        age = self.rng.integers(0, HISTORY, (2, len(deciders)))
        # A real node filters its view by headroom; approximate that by resampling.
        for _ in range(DRAWS):
            closed = (pick == deciders) | (self.state[pick] != OK)
            closed |= self.rooms[age, pick] < least
            if not closed.any():
                break
            pick[closed] = self.rng.integers(0, n, int(closed.sum()))
        closed = (pick == deciders) | (self.state[pick] != OK)
        price, room = self.prices[age, pick], self.rooms[age, pick]
        base = self.ln_price[self.home[own]] - s.hysteresis_ln
        base -= self.config.settings.migration_j / (self.watts[own] * 60)
        gain = np.empty((2, len(own)))  # The net fall in ln(price), by picked peer and process.
        for k in (0, 1):
            gain[k] = base - price[k, at] - self._price_impact(own, pick[k, at])
            gain[k, closed[k, at] | (room[k, at] < self.watts[own])] = -np.inf
        side = np.argmax(gain, axis=0)
        columns = np.arange(len(own))
        gained = gain[side, columns]
        # Each node's process with the largest saving moves, with a chance that rises with its gain.
        order = np.lexsort((gained * self.watts[own], at))
        best = order[np.flatnonzero(np.diff(at[order], append=-1))]  # The last of each node's run.
        go = best[self.rng.random(len(best)) < gained[best] / s.softness_ln]
        for p, j in zip(own[go], pick[side[go], at[go]], strict=True):
            if self._admit(int(p), int(j)):
                self._start_migration(int(p), int(j))
                self.moves += self.now_s >= self.config.scenario.settle_s / 2

    def _price_impact(
        self, movers: NDArray[np.int64], to: NDArray[np.int64]
    ) -> NDArray[np.float64]:
        """Returns how much each process would raise ln(price) on its target node.

        See `TargetSelector._price_impact`.
        """
        s = self.config.settings
        rise = self.resistance[to] * self.watts[movers] / (s.trip_c - s.reference_c)
        return price_impact_ln(s, self.h[to], rise)

    def _evacuate(self) -> None:
        """Empties nodes in distress by offers, then by requests, and finally by freezing."""
        s, policy = self.config.settings, self.config.policy
        for i in np.flatnonzero(self.state == DISTRESS):
            own = np.flatnonzero((self.home == i) & self.running)
            own = own[np.argsort(-self.ln_value[own], kind="stable")]
            since = self.now_s - self.entered_s[i]
            budget = max(1, int(refill_evacuation_budget(0.0, len(own), DT, s)))
            offers = self.offers[int(i)]
            if since >= 0.5:
                for p in own:
                    if budget == 0:
                        break
                    for j, room in offers.items():
                        can_pay = self.ln_value[p] >= self.ln_price[j] - s.offer_discount_ln
                        if room >= self.watts[p] and (can_pay or not policy.priced):
                            offers[j] -= float(self.watts[p])
                            self.reserved[j] -= self.watts[p]
                            self._start_migration(int(p), j)
                            self.forced += 1
                            budget -= 1
                            break
            left = own[self.running[own]]
            if since > ASK_AFTER_S and policy.distress and not self.config.scenario.gossip_off:
                self._request_capacity(left)
                left = left[self.running[left]]
            if since >= FREEZE_DEADLINE_S or self.t_f[i] > s.trip_c - 1.5:
                self.running[left] = False
                self.cold[left] = True
                self.frozen += len(left)
                left = left[:0]
            if not len(left):
                self.state[i] = ASLEEP
                self.plant.asleep[i] = True
                for j, room in self.offers.pop(int(i)).items():
                    self.reserved[j] = max(0.0, self.reserved[j] - room)

    def _request_capacity(self, left: NDArray[np.int64]) -> None:
        """Requests capacity every two seconds for processes that no peer's offer can hold.

        Draws pairs of peers until one peer has spare power. This approximates a real node, which
        filters its known peers by spare power.
        """
        requesting = left[self.next_request_s[left] <= self.now_s]
        for _ in range(DRAWS):
            if not len(requesting):
                return
            to, seen = self._pairs(requesting)
            found = to >= 0
            self.next_request_s[requesting[found]] = self.now_s + LOCKOUT_MS / 1_000
            pays = (self.ln_value[requesting] >= seen) | (not self.config.policy.priced)
            for p, j in zip(requesting[found & pays], to[found & pays], strict=True):
                if self._admit(int(p), int(j)):
                    self._start_migration(int(p), int(j))
                    self.forced += 1
            requesting = requesting[~found]

    def _rebid(self) -> None:
        """Tries again to place frozen processes, each on average once every `rebid_s` seconds."""
        if self.config.scenario.gossip_off:
            return
        requesting = np.flatnonzero(self.cold & (self.target < 0))
        requesting = requesting[
            self.rng.random(len(requesting)) < DT / self.config.settings.rebid_s
        ]
        if not len(requesting):
            return
        to, _ = self._pairs(requesting)
        for p, j in zip(requesting, to, strict=True):
            if j >= 0 and self._admit(int(p), int(j)):
                self.target[p] = j

    def guard(self) -> None:
        """Advances every node's thermal throttle by 100 ms, using true temperatures."""
        plant, s = self.plant, self.config.settings
        if not self.config.policy.guard:
            return
        before, self.guard_t = self.guard_t, low_pass(self.guard_t, plant.t_die_c, TICK_S, FILTER_S)
        slope = (self.guard_t - before) / TICK_S
        self.guard_slope = low_pass(self.guard_slope, slope, TICK_S, SLOPE_FILTER_S)
        over = over_threshold_k(self.guard_t, self.guard_slope, s.trip_c)
        braked = throttled_cap_w(np.minimum(plant.cap_w, plant.load_w), over, TICK_S)
        released = recovered_cap_w(plant.cap_w, s.dynamic_w_max, TICK_S)
        cool = self.guard_t < s.trip_c - RELEASE_K
        plant.cap_w = np.where(over > 0, braked, np.where(cool, released, plant.cap_w))


def run_vector(config: SimConfig) -> HeatReport:
    """Runs the vectorised model and returns the metrics that it supports.

    Raises:
        ConfigError: MX1006 for an unsupported scenario or policy.
    """
    model = VectorModel(config)
    plant, scenario, s = model.plant, config.scenario, config.settings
    n = config.nodes
    settle = scenario.settle_s
    peak = np.full(n, -np.inf)
    above = 0.0  # Node-seconds above the trip point.
    failing = np.zeros(0, dtype=np.int64)
    load_at = np.zeros(0)  # Each failing node's load at the fault.
    shed = np.zeros(0)  # The seconds that each took to shed 90 % of that load, or infinity.
    loads: list[NDArray[np.float64]] = []
    value = value_all = work = work_all = overhead = spatial = 0.0
    rate = np.exp(model.ln_value) * model.watts  # The value that each process makes per second.
    for tick in range(int(scenario.duration_s / TICK_S)):
        model.now_s = now = tick * TICK_S
        if tick == int(settle / TICK_S):  # The fault: the most loaded nodes lose their fans.
            spatial = float(plant.t_die_c.std())
            peak[:] = -np.inf
            if scenario.fails:
                failing = np.argsort(-plant.load_w, kind="stable")[
                    : max(1, round(scenario.fail_ratio * n))
                ]
                plant.fan_dead[failing] = True
                load_at = plant.load_w[failing].copy()
                shed = np.full(len(failing), np.inf)
        model.guard()
        if tick % CONTROL_TICKS == 0:
            model.control()
        plant.step(TICK_S)
        np.maximum(peak, plant.t_die_c, out=peak)
        above += TICK_S * float((plant.t_die_c > s.trip_c).sum())
        if now >= settle:
            ratio = plant.delivered_ratio()
            on = model.running
            value += TICK_S * float((rate[on] * ratio[model.home[on]]).sum())
            value_all += TICK_S * float(rate.sum())
            work += TICK_S * float(plant.dynamic_w.sum())
            work_all += TICK_S * float(model.watts.sum())
            overhead += TICK_S * (float(plant.fan_w.sum()) + plant.cooling_w())
            if len(failing):
                done = (plant.load_w[failing] <= 0.1 * load_at) & ~np.isfinite(shed)
                shed[done] = now - settle + TICK_S
        if tick % 10 == 0 and settle / 2 <= now < settle:
            loads.append(plant.load_w.copy())
    others = np.ones(n, dtype=bool)
    others[failing] = False
    entered = model.entered_s[failing] - settle
    all_shed = bool(len(failing)) and bool(np.isfinite(shed).all())
    redecide = float(model.redecide().mean())
    gain = loop_gain_per_s(
        movable_w=float(plant.load_w.mean()), kappa=s.kappa,
        resistance_k_per_w=float(model.resistance[others].mean()),
        span_k=s.trip_c - s.reference_c, redecide_s=redecide, softness_ln=s.softness_ln,
    )  # fmt: skip
    loop = margins(gain, DELAY_S)
    minutes = (scenario.duration_s - settle / 2) / 60
    return HeatReport(
        nodes=n, scenario=scenario.name, policy=config.policy.name, seed=config.seed,
        model="vector", utilisation=scenario.utilisation, processes=len(model.watts),
        simulated_s=scenario.duration_s, trip_c=s.trip_c,
        peak_failing_c=_r(peak[failing].max() if len(failing) else peak.max()),
        peak_absorber_c=_r(peak[others].max()), peak_liar_c=None,
        node_seconds_above_trip=_r(above),
        shed90_after_fault_s=_r(shed.max()) if all_shed else None,
        shed90_after_distress_s=_r((shed - entered).max()) if all_shed else None,
        distress_after_fault_s=_r(entered.max()) if len(failing) else None,
        informed16_s=None,
        informed99_rounds=None if scenario.gossip_off else rounds_of_alarm(n, config.seed),
        moves_per_process_min=_r(model.moves / len(model.watts) / minutes, 4),
        evacuations=model.forced, bounced=0, refusals=model.refusals,
        frozen_distress=model.frozen, frozen_price=0, frozen_at_end=int(model.cold.sum()),
        value_kept_ratio=_r(value / max(value_all, 1e-9), 6),
        work_kept_ratio=_r(work / max(work_all, 1e-9), 6),
        load_sd_w=_r(np.array(loads).std(axis=0).mean() if len(loads) > 1 else 0.0),
        spatial_sd_k=_r(spatial), spectral_peak_ratio=None, bytes_per_node_s=None,
        bytes_per_node_s_steady=None, entry_age_p50_s=None, entry_age_p99_s=None,
        in_degree_min=None, in_degree_mean=None, view_entries_max=None,
        fan_and_cooling_j_per_work=_r(overhead / max(work, 1.0), 5),
        honest_price_shift_max=None, quarantined_liars=None, quarantined_honest=None,
        doubted_honest=None,
        feed_over_capacity_s=None, loop_gain_per_s=_r(gain, 4), loop_delay_s=DELAY_S,
        phase_margin_deg=_r(loop.phase_margin_deg), gain_margin=_r(loop.gain_margin),
    )  # fmt: skip


def rounds_of_alarm(nodes: int, seed: int) -> int | None:
    """Returns how many gossip rounds an alarm takes to reach 99 % of nodes.

    The result is approximate above 10,000 nodes.
    """
    if nodes <= SPREAD_CORES_MAX:
        return spread_alarm(nodes, seed).rounds99
    rng = np.random.Generator(np.random.PCG64(seed))
    informed = np.zeros(nodes, dtype=bool)
    left = np.full(nodes, 18)  # An informed node sends 18 copies, three in each round.
    informed[0] = True
    for done in range(1, ROUNDS_MAX + 1):
        senders = np.flatnonzero(informed & (left > 0))
        left[senders] -= 3
        informed[rng.integers(0, nodes, 3 * len(senders))] = True
        if informed.mean() >= 0.99:
            return done
    return None


def _r(value: float | np.floating, digits: int = 3) -> float:
    return round(float(value), digits)
