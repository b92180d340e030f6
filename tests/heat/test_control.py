"""Tests thermal pricing, sensor filtering, throttling, admission and evacuation."""

from __future__ import annotations

import math
from math import inf, nan, pi

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from maxwell.cli import main
from maxwell.errors import EnergyError
from maxwell.heat.counters import HeatCounters
from maxwell.heat.evacuation_planner import Offer, OfferBook, freeze_count
from maxwell.heat.events import Hosted
from maxwell.heat.gossip_entry import State
from maxwell.heat.host_sensors import Thermometer
from maxwell.heat.migration_admission import AdmissionControl
from maxwell.heat.overheat_state_machine import DistressStateMachine
from maxwell.heat.peer_quarantine import PowerReportChecker, PushSum, Quarantine
from maxwell.heat.price import LN_PRICE_MAX, PriceLaw, redecide_s, reserve_ppm, target_ln_price
from maxwell.heat.price_loop_stability import loop_gain_per_s, margins
from maxwell.heat.settings import HeatSettings
from maxwell.heat.temperature_filter import ThermalEstimate
from maxwell.heat.throttle import Guard
from maxwell.heat.wire import HEADER_BYTES, WITNESS, Kind
from maxwell.lab.heat.thermal_model import Plant, PlantModel
from maxwell.market.thermal_reserve_price import ThermalReserve
from support.heat.helpers import KEYS, reading, signed, stand_in_node

pytestmark = pytest.mark.slow

SETTINGS = HeatSettings()


@given(st.lists(st.tuples(st.floats(0, 2), st.floats(0, 2)), max_size=60))
def test_price_respects_slew_limits(steps: list[tuple[float, float]]) -> None:
    law = PriceLaw(SETTINGS)
    for h, mean in steps:
        before = law.ln_price
        after = law.step(0.5, h, mean)
        assert -0.15 - 1e-12 <= after - before <= 0.45 + 1e-12
        assert after <= LN_PRICE_MAX


def test_barrier_term_is_independent_of_peers() -> None:
    assert target_ln_price(SETTINGS, 0.5, 0.5) == 0
    assert target_ln_price(SETTINGS, 0.9, 0.9) == pytest.approx(4 * 0.75**2)
    assert target_ln_price(SETTINGS, 0.5, 0.6) == pytest.approx(-0.15)


@given(st.integers(1_000_000, 1 << 54), st.floats(-10, 10))
def test_the_reserve_is_never_below_its_base(base: int, ln_price: float) -> None:
    ppm = reserve_ppm(base, ln_price)
    assert base <= ppm <= base * 256


def test_decision_interval_preserves_loop_gain() -> None:
    wait = redecide_s(SETTINGS, 162, 5.0)
    gain = loop_gain_per_s(
        movable_w=162, kappa=SETTINGS.kappa, resistance_k_per_w=SETTINGS.resistance_k_per_w,
        span_k=45, redecide_s=wait, softness_ln=SETTINGS.softness_ln,
    )  # fmt: skip
    assert gain * 5.0 == pytest.approx(SETTINGS.loop_gain)


def test_margins_agree_with_the_theory() -> None:
    loop = margins(0.1, 5.0)
    assert loop.phase_margin_deg == pytest.approx(90 - math.degrees(0.5), abs=1e-6)
    assert loop.gain_margin == pytest.approx(pi / 2 / 0.5, rel=1e-6)
    # Without prediction, thermal lag cuts the phase margin to about 2° (K 0.17, τ 60, D 5).
    assert margins(0.17, 5.0, 60.0).phase_margin_deg == pytest.approx(2, abs=2)


def distressed(seed: int, *, dead_fan: bool) -> bool:
    """Returns whether a warm node enters distress within 80 s of a 120 W load step."""
    plant = Plant(1, PlantModel(supply_c=28.0), np.random.Generator(np.random.PCG64(seed)))
    estimate, machine = ThermalEstimate(SETTINGS, HeatCounters()), DistressStateMachine(SETTINGS)
    plant.load_w[:] = 100.0
    plant.settle()
    for tick in range(2_000):
        if tick == 1_200:
            plant.load_w[:] = 220.0
            plant.fan_dead[:] = dead_fan
        plant.step(0.1)
        if tick % 5 == 0:
            die, power, inlet = plant.read()
            estimate.update(tick * 100, float(die[0]), float(power[0]), float(inlet[0]))
            if machine.distress_reason(estimate):
                return True
    return False


def test_fan_failure_triggers_distress_but_load_step_does_not() -> None:
    # Regression: for two of these seeds, faster fans lowered R and a steady reading looked stuck.
    # The substituted model value then caused a false temperature spike.
    assert not any(distressed(seed, dead_fan=False) for seed in range(8))
    assert all(distressed(seed, dead_fan=True) for seed in range(8))


def test_invalid_readings_are_counted_and_ignored() -> None:
    counters = HeatCounters()
    estimate = ThermalEstimate(SETTINGS, counters)
    for now in range(0, 20_000, 500):
        estimate.update(now, 65.0, 260.0, 24.0)
    for now, bad in zip(
        range(20_000, 23_000, 500), (nan, inf, -inf, 900.0, -80.0, nan), strict=True
    ):
        estimate.update(now, bad, bad, bad)
        assert not estimate.trusted
    assert counters.readings_bad == 6 * 3 - 1  # 900 is a valid power reading.
    assert 55 < estimate.t_c < 80
    assert math.isfinite(estimate.t_hat_c)


def test_stuck_sensor_is_detected_after_power_change() -> None:
    estimate = ThermalEstimate(SETTINGS, HeatCounters())
    for now in range(0, 120_000, 500):
        estimate.update(now, 64.0 + (now // 500) % 2, 260.0, 24.0)
    for now in range(120_000, 150_000, 500):
        estimate.update(now, 65.0, 345.0, 24.0)
    assert not estimate.trusted
    assert estimate.t_c > 70


def test_clock_jumps_restart_the_filters() -> None:
    counters = HeatCounters()
    estimate = ThermalEstimate(SETTINGS, counters)
    for now in (0, 500, 1_000, 500, 900_000, 900_500):
        estimate.update(now, 65.0, 260.0, 24.0)
    assert counters.clock_jumps == 2
    assert estimate.slope_k_per_s == 0


def test_fan_failure_is_distinguished_from_load_step() -> None:
    for dead in (False, True):
        plant = Plant(1, PlantModel(), np.random.Generator(np.random.PCG64(4)))
        plant.load_w[:] = 120
        plant.settle()
        estimate = ThermalEstimate(SETTINGS, HeatCounters())
        found: list[int] = []
        for tick in range(1_400):
            if tick == 600:
                plant.fan_dead[0] = dead
                plant.load_w[:] = 120 if dead else 240
            if tick % 5 == 0:
                die, power, inlet = plant.read()
                estimate.update(tick * 100, float(die[0]), float(power[0]), float(inlet[0]))
                if estimate.fan_failed:
                    found.append(tick)
            plant.step(0.1)
        assert bool(found) == dead
        if dead:
            assert found[0] - 600 < 200, "the failure must be detected within 20 s"


@pytest.mark.parametrize("die_c", [5.0, 15.0, 60.0])
def test_guard_limits_rapid_heating(die_c: float) -> None:
    # Apply full load suddenly, with poor cooling and time constants as short as a second.
    model = PlantModel(die_c_j_per_k=die_c, sink_c_j_per_k=40.0, sink_r_k_per_w=0.4)
    plant = Plant(1, model, np.random.Generator(np.random.PCG64(1)))
    for _ in range(3_000):
        plant.step(0.01)
    plant.load_w[:] = 250
    guard = Guard(model.trip_c, model.dynamic_w_max)
    hottest = 0.0
    for tick in range(1_200):
        die, _, _ = plant.read()
        plant.cap_w[0] = guard.step(tick * 100, float(die[0]), 250.0)
        for _ in range(10):
            plant.step(0.01)
        hottest = max(hottest, float(plant.t_die_c[0]))
    assert hottest <= model.trip_c + 1
    assert plant.dynamic_w[0] > 10, "throttling must not stop all work"


@given(st.lists(st.floats(allow_nan=True, allow_infinity=True), max_size=50))
def test_guard_cap_is_bounded_for_any_reading(readings: list[float]) -> None:
    guard = Guard(90.0, 250.0)
    for i, t_c in enumerate(readings):
        assert 0 <= guard.step(i * 100, t_c, 200.0) <= 250


@given(
    st.lists(st.tuples(st.integers(1, 120), st.floats(-1, 3)), min_size=1, max_size=20),
    st.lists(st.tuples(st.integers(5, 70), st.floats(0, 3)), max_size=40),
)
def test_offer_capacity_is_never_exceeded(
    offers: list[tuple[int, float]], processes: list[tuple[int, float]]
) -> None:
    book = OfferBook()
    for i, (watts, price) in enumerate(offers):
        book.add(Offer(i, i, float(watts), price, 1_000))
    taken: dict[int, float] = {}
    for number, (watts, value) in enumerate(processes):
        process = Hosted(number, float(watts), value, 0)
        offer = book.take(process, priced=True, now_ms=0)
        if offer is not None:
            assert offer.ln_price <= value
            taken[offer.node] = taken.get(offer.node, 0) + watts
    for node, watts in taken.items():
        assert watts <= offers[node][0]


@given(
    st.lists(st.tuples(st.sampled_from("raqt"), st.integers(1, 8), st.integers(1, 90)), max_size=60)
)
def test_reservations_never_exceed_headroom(steps: list[tuple[str, int, int]]) -> None:
    gate = AdmissionControl(SETTINGS)
    now, headroom = 0, 150.0
    promised: list[tuple[int, int, float]] = []
    for what, other, watts in steps:
        if what == "r":
            number = gate.request(now, other, watts, headroom - gate.reserved_w())
            if number is not None:
                promised.append((other, number, float(watts)))
        elif what == "a" and promised:
            holder, number, size = promised.pop(0)
            assert not gate.redeem(holder + 100, number, size), "redeemed by the wrong node"
            if gate.redeem(holder, number, size):
                assert not gate.redeem(holder, number, size), "once"
        elif what == "q" and promised:
            holder, number, size = promised.pop()
            gate.release(holder, number, size)
        else:
            now += 1_000
            gate.step(now, headroom)
        assert gate.reserved_w() <= headroom


def test_freeze_rate_increases_near_trip() -> None:
    def count(t_c: float, ttt: float, since: float, offers: bool) -> int:
        return freeze_count(
            SETTINGS, in_distress_s=since, time_to_trip_s=ttt, t_c=t_c, usable_offers=offers,
            processes=10, dt_s=0.5,
        )  # fmt: skip

    assert count(80, 30, 5, False) == 0
    assert count(86, 5, 3, False) == 0
    assert count(86, 5, 5, False) >= 2
    assert count(89, 2, 0.5, True) >= 4
    assert count(75, 60, 11, False) == 10


def test_late_reading_freezes_no_more_processes_than_there_are() -> None:
    count = freeze_count(
        SETTINGS, in_distress_s=5, time_to_trip_s=1, t_c=89, usable_offers=False, processes=10,
        dt_s=0.8,
    )  # fmt: skip
    assert count == 10


def test_overheating_node_freezes_processes_and_suspends() -> None:
    node = stand_in_node(1, seeds=(2, 3))
    for number in range(4):
        node.host.add(0, Hosted(number + 1, 40.0, 1.0, -60_000))
    node.start(0)
    node.out.clear()
    t_c = 70.0
    kinds: list[str] = []
    for now in range(0, 60_000, 500):
        t_c = min(t_c + 0.35, 89.0)
        node.on_reading(now, reading(t_c))
        kinds += [type(d).__name__ for d in node.out.decisions]
        node.out.clear()
    assert kinds[0] == "Distress"
    assert kinds.count("Freeze") == 4
    assert kinds[-1] == "Suspend"
    assert node.machine.state == State.ASLEEP
    assert node.host.posted_ln_price(60_000) == inf


def test_derated_feed_drains_only_excess_load() -> None:
    node = stand_in_node(1)
    for number in range(6):
        node.host.add(0, Hosted(number + 1, 30.0, 1.0 + number, -60_000))
    node.on_reading(0, reading(60.0))
    node.set_feed_limit(500, 100.0 + 120.0)
    assert node.machine.state == State.DRAINING
    assert node.host.cap_w() == 120.0
    wanted = node.host.figures(500)["wanted_w"]
    assert wanted == 60.0


def test_quarantine_requires_local_evidence() -> None:
    q = Quarantine()
    assert not q.accuse(0, 1, 9)
    assert not q.accuse(1, 1, 9), "repeated accusations count once"
    assert not q.accuse(2, 2, 9)
    assert not q.accuse(190_000, 3, 9), "accusations expire"
    assert not q.accuse(190_001, 4, 9)
    assert q.accuse(190_002, 5, 9)
    assert q.is_distrusted(190_003, 9)
    assert not q.is_distrusted(800_003, 9)
    assert not q.accuse(0, 8, 8), "self-accusations are ignored"
    for accuser in range(100, 400):
        q.accuse(900_000, accuser, 9)
    assert not q.is_quarantined(900_001, 9), "accusations must not cause quarantine"
    assert q.add(900_000, 7)
    assert not q.add(900_001, 7)
    assert q.is_quarantined(900_001, 7)
    assert not q.is_quarantined(1_600_000, 7)


def test_distrusted_peer_price_is_floored_at_average() -> None:
    node = stand_in_node(1)
    entries = [signed(n, ln_price=-0.6 if n == 5 else 0.0, headroom_w=100) for n in (5, 6)]
    data = bytes(HEADER_BYTES) + b"".join(e + bytes(2) for e in entries)
    node.plane.receive(0, data, 2)
    node.host.h_mean = 0.5
    process = Hosted(1, 20.0, 1.0, 0)
    slandered = node.plane.table[5]
    assert node._targets._price_at(0, process, slandered) == -0.6  # pyright: ignore[reportPrivateUsage]
    for accuser in (20, 21, 22):
        wire = node.packet(Kind.WITNESS, WITNESS.pack(5, 100), 1)
        wire = wire[:4] + accuser.to_bytes(8, "little") + wire[12:]
        node.on_packet(1, wire + KEYS.sign_as(accuser, wire))
    assert node.counters.doubted == 1
    assert node.counters.quarantined == 0
    price = node._targets._price_at(2, process, slandered)  # pyright: ignore[reportPrivateUsage]
    assert price == 0.0, "expected the price at the mean temperature"
    assert node._targets._choose(2, process) is not None  # pyright: ignore[reportPrivateUsage]


def test_accusation_traffic_is_rate_limited() -> None:
    node = stand_in_node(1)
    entries = [signed(n) for n in range(30, 36)]
    node.plane.receive(0, bytes(HEADER_BYTES) + b"".join(e + bytes(2) for e in entries), 6)
    before, turns = node.counters.packets_out, 600
    sent_counts: list[int] = []
    for turn in range(turns):
        node._audit.accuse(40 + turn, 100)  # pyright: ignore[reportPrivateUsage]
        node._audit.spread()  # pyright: ignore[reportPrivateUsage]
        sent_counts.append(node.counters.packets_out - before)
    assert sent_counts[19] == 40, "each early accusation goes to two peers"
    assert sent_counts[-1] <= 32 + turns
    assert sent_counts[-1] - sent_counts[299] == 300, "one accusation is sent per second"


def test_outlet_check_detects_underreported_power() -> None:
    w = PowerReportChecker()
    assert not any(w.check(1, seq, 250.0, 262.0) for seq in range(50))
    assert any(w.check(2, seq, 120.0, 300.0) for seq in range(10))
    # A report that lags a ten-second evacuation by three seconds is still honest.
    drawn = [350.0] * 10 + [350.0 - 33.0 * k for k in range(11)] + [20.0] * 20
    for seq in range(3, len(drawn)):
        assert not w.check(4, seq, drawn[seq - 3], drawn[seq])
    assert not any(w.check(3, 5, 120.0, 300.0) for _ in range(50)), "one entry counts once"


def test_push_sum_converges_but_is_manipulable() -> None:
    rng = np.random.Generator(np.random.PCG64(1))
    nodes = [PushSum() for _ in range(50)]
    for i, node in enumerate(nodes):
        node.contribute(i / 50)
    for _ in range(60):
        for node in nodes:
            nodes[int(rng.integers(0, 50))].receive(*node.halve())
    assert nodes[0].mean() == pytest.approx(0.49, abs=0.01)
    nodes[3].contribute(-100.0)
    for _ in range(60):
        for node in nodes:
            nodes[int(rng.integers(0, 50))].receive(*node.halve())
    assert nodes[0].mean() < -1


def test_fit_recovers_rc_constants() -> None:
    from maxwell.heat.calibrate import fit_rc

    # Generate data from a one-node RC model with known constants and a stepped load.
    r, c, t_c = 0.2, 300.0, 45.0
    t: list[float] = []
    temperatures: list[float] = []
    powers: list[float] = []
    for second in range(600):
        watts = 300.0 if (second // 100) % 2 else 120.0
        t.append(float(second))
        temperatures.append(t_c)
        powers.append(watts)
        t_c += (watts - (t_c - 24.0) / r) / c
    fit = fit_rc(t, temperatures, powers, [24.0] * 600)
    assert fit.resistance_k_per_w == pytest.approx(r, rel=1e-6)
    assert fit.capacity_j_per_k == pytest.approx(c, rel=1e-6)
    with pytest.raises(EnergyError):
        fit_rc(t, [45.0] * 600, powers, [24.0] * 600)


def test_reserve_rises_with_heat_and_is_floored_at_cost() -> None:
    reserve = ThermalReserve(1_000_000)
    assert reserve.update(-1.0) is None
    raised = reserve.update(1.0)
    assert raised == 2_718_281
    assert reserve.update(1.001) is None
    assert reserve.update(0.0) == 1_000_000


def test_calibrate_without_sensor_fails(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def none() -> Thermometer:
        return Thermometer(())

    monkeypatch.setattr("maxwell.heat.host_sensors.processor_thermometer", none)
    assert main(["calibrate", "--thermal"]) == 125
    assert "MX1402" in capsys.readouterr().err
