"""Tests the thermal controller's job decisions, standalone and in a cluster."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path
from random import Random

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from maxwell.config import HeatConfig
from maxwell.errors import HeatError
from maxwell.heat.live_node_adapter import Decision, Freeze, Move, Thaw, ThermalController
from maxwell.heat.signing import derive_node_id
from support.heat.controller_cluster import (
    FULL_MW,
    HEAT,
    IDLE_MW,
    PPM,
    TURN_MS,
    Cluster,
    make_controller,
    simulate_fan_failure,
    temperature,
)

pytestmark = pytest.mark.slow


def test_standalone_node_freezes_jobs_when_overheating() -> None:
    # The jobs' power heats a simulated CPU in virtual time.
    node = make_controller()
    key = Ed25519PrivateKey.from_private_bytes(bytes([1]) * 32)
    assert node.node == derive_node_id(key.public_key().public_bytes_raw())
    for job in range(8):
        node.host(job, power_mw=1_000, value_ppm=PPM)
    decisions: list[Decision] = []
    for now in range(0, 60_000, TURN_MS):
        decisions += node.turn(now)
    assert decisions == []
    assert node.state in {"ok", "warm"}
    assert 0 < node.headroom_mw <= FULL_MW - IDLE_MW - 8_000
    simulate_fan_failure(node)
    hottest = 0.0
    for now in range(60_000, 240_000, TURN_MS):
        decisions += node.turn(now)
        hottest = max(hottest, temperature(node))
    assert {type(decision) for decision in decisions} <= {Freeze, Thaw}
    assert {decision.job for decision in decisions} == set(range(8))
    assert hottest < HEAT.trip_c


def test_overheating_node_has_no_headroom_and_maximum_price() -> None:
    node = make_controller()
    node.host(1, power_mw=9_000, value_ppm=PPM)
    for now in range(0, 60_000, TURN_MS):
        node.turn(now)
    cool = node.price_ppm
    simulate_fan_failure(node)
    now = 60_000
    while node.state in {"ok", "warm"}:
        now += TURN_MS
        node.turn(now)
        assert now < 300_000
    assert node.state == "distress"
    assert node.headroom_mw == 0
    assert node.price_ppm > 100 * cool


@pytest.mark.tier("ci", cases=["5-5000"])
@pytest.mark.parametrize(("jobs", "load_mw"), [(5, 5_000), (60, 4_200)])
def test_fan_failure_migrates_load_to_peers(jobs: int, load_mw: int) -> None:
    # Three controllers gossip over loopback in virtual time, and a migration takes two seconds. The
    # node whose fan fails must be evacuated before it overheats.
    async def scene() -> None:
        async with Cluster([make_controller(n, nodes=3) for n in (1, 2, 3)]) as cluster:
            for controller in cluster.controllers:
                for _ in range(jobs):
                    cluster.start(controller, load_mw // jobs)
            await cluster.run(30)
            assert not cluster.moves, "cool nodes move nothing"
            assert not cluster.frozen
            heated = cluster.controllers[0]
            simulate_fan_failure(heated)
            await cluster.run(45)
            assert cluster.load_mw(heated) <= load_mw // 10
            await cluster.run(60)
            assert max(cluster.hottest) < HEAT.trip_c
            assert not cluster.frozen, "peers have capacity for all jobs"
            assert Counter(cluster.locations.values())[heated] == 0
            assert len(cluster.moves) == jobs, "each job migrates once"
            assert sum(cluster.load_mw(p) for p in cluster.controllers) == 3 * jobs * (
                load_mw // jobs
            )

    asyncio.run(scene())


def test_oversubscribed_nodes_accept_evacuated_jobs() -> None:
    # Each node is oversubscribed twofold and settles at 75 °C at full power.
    async def scene() -> None:
        heat = HeatConfig(sensor="simulated", peak_c=75)
        async with Cluster([make_controller(n, nodes=3, heat=heat) for n in (1, 2, 3)]) as cluster:
            for controller in cluster.controllers:
                for _ in range(4):
                    cluster.start(controller, 5_000)
            await cluster.run(120)
            assert not cluster.moves
            assert not cluster.frozen
            simulate_fan_failure(cluster.controllers[0])
            await cluster.run(45)
            assert cluster.load_mw(cluster.controllers[0]) == 0
            await cluster.run(60)
            assert len(cluster.moves) == 4
            assert not cluster.frozen
            assert max(cluster.hottest) < HEAT.trip_c

    asyncio.run(scene())


def test_warm_idle_cpu_keeps_headroom(tmp_path: Path) -> None:
    # The sensor reads 50 °C at idle, like a CPU heated by nearby components.
    file = tmp_path / "temp1_input"
    file.write_text("50000\n")
    node = make_controller(heat=HeatConfig(sensor=str(file)))
    node.turn(0)
    before = node.headroom_mw
    assert before > (FULL_MW - IDLE_MW) // 2
    for now in range(0, 300_000, TURN_MS):
        node.turn(now)
    assert node.headroom_mw == before


def test_drain_evacuates_and_resume_reopens_node() -> None:
    async def scene() -> None:
        async with Cluster([make_controller(n, nodes=3) for n in (1, 2, 3)]) as cluster:
            drained = cluster.controllers[0]
            idle, pinned = cluster.start(drained, 0), cluster.start(drained, 500, pinned=True)
            cluster.start(drained, 2_000)
            await cluster.run(10)
            drained.drain()
            assert drained.state == "draining"
            assert drained.headroom_mw == 0
            await cluster.run(60)
            assert drained.state == "draining"
            assert [job for job, at in cluster.locations.items() if at is drained] == [pinned]
            assert idle in dict(cluster.moves)
            assert not cluster.frozen
            drained.resume()
            await cluster.run(5)
            assert drained.state == "ok"
            assert drained.headroom_mw > 0

    asyncio.run(scene())


def test_stalled_migration_times_out_and_is_retried() -> None:
    async def scene() -> None:
        controllers = [make_controller(n, nodes=2) for n in (1, 2)]
        async with Cluster(controllers):
            controllers[0].host(7, power_mw=1_000, value_ppm=PPM)
            decided: list[Decision] = []
            for turn in range(1_300):
                if turn == 100:
                    controllers[0].drain()
                await asyncio.sleep(0)
                for controller in controllers:
                    decided += controller.turn(turn * TURN_MS)
                if turn == 400:
                    assert len(decided) == 1
                    assert 7 in controllers[1].core.hosted, "the target must count the job"
            assert len(decided) >= 2, "the migration must be retried"
            assert 7 in controllers[0].core.hosted

    asyncio.run(scene())


def test_stalled_migrations_freeze_before_overheating() -> None:
    # Ignore all Move decisions, like a caller that can only freeze and thaw jobs.
    async def scene() -> None:
        heat = HeatConfig(sensor="simulated", peak_c=100)
        controllers = [make_controller(n, nodes=2, heat=heat) for n in (1, 2)]
        async with Cluster(controllers):
            for job in range(6):
                controllers[0].host(job, power_mw=1_000, value_ppm=PPM)
            decided: list[Decision] = []
            hottest = 0.0
            for turn in range(2_000):
                if turn == 300:
                    simulate_fan_failure(controllers[0])
                for controller in controllers:
                    decided += controller.turn(turn * TURN_MS)
                hottest = max(hottest, temperature(controllers[0]))
            assert {type(decision) for decision in decided} >= {Move, Freeze}
            assert hottest < HEAT.trip_c

    asyncio.run(scene())


def test_job_on_suspended_node_starts_frozen() -> None:
    node = make_controller()
    node.host(1, power_mw=9_000, value_ppm=PPM)
    node.turn(0)
    simulate_fan_failure(node)
    now = 0
    while node.state != "asleep":
        now += TURN_MS
        node.turn(now)
        assert now < 300_000
    node.host(2, power_mw=100, value_ppm=PPM)
    node.host(2, power_mw=200, value_ppm=PPM)
    assert node.turn(now + TURN_MS) == [Freeze(2)]


@pytest.mark.parametrize("seed", range(8))
def test_job_state_stays_consistent_under_random_events(seed: int) -> None:
    # Randomly start and stop jobs, drain and resume nodes, and fail fans, with up to 40 % packet
    # loss and frequent overload. No job may be lost, duplicated or wrongly frozen, and no node may
    # overheat.
    async def scene() -> None:
        rng = Random(seed)
        count = rng.randint(2, 5)
        async with Cluster(
            [make_controller(10 * seed + n, nodes=count) for n in range(count)],
            restart_ms=rng.choice([0, 500, 2_000, 15_000]),
        ) as cluster:
            loss = rng.choice([0.0, 0.1, 0.4])
            for controller in cluster.controllers:
                lose_packets(controller, loss, rng)
            for _ in range(60):
                apply_random_event(cluster, rng.choice(cluster.controllers), rng)
                await cluster.run(rng.choice([0.1, 1, 5, 10]))
                for controller in cluster.controllers:
                    here = {job for job, at in cluster.locations.items() if at is controller}
                    assert here <= set(controller.core.hosted)
                    for job in here:
                        hosted = controller.core.hosted[job]
                        assert hosted.moving or hosted.frozen == (job in cluster.frozen)
            assert max(cluster.hottest) < HEAT.trip_c + 1

    asyncio.run(scene())


def lose_packets(controller: ThermalController, loss: float, rng: Random) -> None:
    send = controller.link.send
    assert send is not None

    def lossy(data: bytes, address: tuple[str, int]) -> None:
        if rng.random() >= loss:
            send(data, address)

    controller.link.send = lossy


def apply_random_event(cluster: Cluster, controller: ThermalController, rng: Random) -> None:
    """Applies one random job, operator or hardware event."""
    what = rng.random()
    running = [job for job, at in cluster.locations.items() if at is not None]
    if what < 0.5:
        for _ in range(rng.randint(1, 5)):
            cluster.start(controller, rng.randint(0, 1_500), pinned=rng.random() < 0.1)
    elif what < 0.7 and running:
        cluster.end(rng.choice(running))
    elif what < 0.75:
        controller.drain()
    elif what < 0.85:
        controller.resume()
    elif what < 0.87:
        simulate_fan_failure(controller)


def test_address_in_use_is_an_error() -> None:
    async def scene() -> None:
        first, second = make_controller(1), make_controller(2)
        place = await first.serve(("127.0.0.1", 0))
        with pytest.raises(HeatError) as caught:
            await second.serve(place)
        assert caught.value.code == "MX1801"
        await first.close()

    asyncio.run(scene())
