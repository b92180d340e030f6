"""A cluster works within its NATS server's payload limit, and over slow links."""

import asyncio
import itertools

import pytest

from maxwell.cluster.core.state_schema import HEARTBEAT_MS
from maxwell.cluster.ledger.store import LedgerStore
from maxwell.cluster.node_api_models import membership
from maxwell.cluster.transport.jetstream import SUBJECTS
from maxwell.cluster.transport.payload_limit import PAYLOAD_BYTES_MIN
from support.simulation.machine.programs import Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import SHORT, drain, funded_cluster, refused, stored_rows

pytestmark = pytest.mark.slow


def logged(world, text):
    return [line for line in world.trace if text in line]


async def restart_nats(world, payload_bytes_max):
    world.nats.stop()
    world.nats.limit_payload(payload_bytes_max)
    world.nats.start()
    await asyncio.sleep(5)


@pytest.mark.parametrize("limit", [PAYLOAD_BYTES_MIN, 256 << 10])
@pytest.mark.parametrize("is_lowered_later", [False, True])
@simulated
async def test_files_reach_a_node_through_a_small_payload_limit(world, limit, is_lowered_later):
    if not is_lowered_later:
        world.nats.limit_payload(limit)
    a, _ = await funded_cluster(world, "ab")
    if is_lowered_later:
        await restart_nats(world, limit)
    (world.root / "work/input").write_bytes(world.rng.randbytes(2_000_000))
    await drain(a)
    status = await world.wait(await world.submit(a, "job", SHORT, kind="carried"))
    assert (status.node, status.exit_code) == ("b", 0)
    assert not stored_rows(world)["job"].warnings


@pytest.mark.parametrize("words", [1, 8])
@pytest.mark.parametrize("options", [{}, {"count": 2, "parallel": 2}])
@simulated
async def test_job_above_the_payload_limit_is_refused(world, options, words):
    world.nats.limit_payload(PAYLOAD_BYTES_MIN)
    (a,) = await funded_cluster(world, "a")
    with refused("MX1006", "max_payload"):
        await world.submit(a, "job", SHORT, args=["job", *["x" * 40_000] * words], **options)
    assert not stored_rows(world)


@simulated
async def test_largest_job_ends_although_its_exit_record_repeats_its_arguments(world):
    world.nats.limit_payload(PAYLOAD_BYTES_MIN)
    a, _ = await funded_cluster(world, "ab")
    await drain(a)
    job = await world.submit(a, "job", SHORT, args=["job", "x" * 32_300])
    assert (await world.wait(job)).exit_code == 0
    assert stored_rows(world)["job"].state == "ended"


@simulated
async def test_row_above_a_lowered_limit_is_reported_once_and_stored_later(world):
    (a,) = await funded_cluster(world, "a")
    job = await world.submit(a, "job", Script((Sleep(10),)), args=["job", *["x" * 50_000] * 2])
    await restart_nats(world, PAYLOAD_BYTES_MIN)
    await asyncio.sleep(30)
    assert len(logged(world, "the record of 'job' exceeds the NATS server's `max_payload`")) == 1
    assert await a.client.has_lease()
    await restart_nats(world, 1 << 20)
    await world.until(lambda: stored_rows(world)["job"].state == "ended")
    assert (await world.wait(job)).exit_code == 0


@simulated
async def test_node_names_a_limit_that_is_too_small_and_joins_once_it_is_raised(world):
    world.nats.stop()
    a = world.add_node("a")
    await a.start()
    await asyncio.sleep(3)
    await restart_nats(world, 4 << 10)
    assert len(logged(world, "`max_payload` of 4,096 bytes is too small")) == 1
    assert "max_payload" in (await a.client.ask(membership())).warnings[0]
    await restart_nats(world, 1 << 20)
    await world.until(a.client.has_lease)
    assert (await a.client.ask(membership())).warnings == []


@simulated
async def test_ledger_is_stored_within_the_payload_limit(world):
    world.nats.limit_payload(PAYLOAD_BYTES_MIN)
    await funded_cluster(world, "a")
    client = await world.nats.connect("nats://simulated", "writer")
    store, rows = LedgerStore(client), {"key": world.rng.randbytes(300_000)}
    assert await store.read("x", await store.snapshot("x", rows)) == rows
    await client.close()


@pytest.mark.parametrize("slow", ["a", "b"])
@simulated
async def test_transfers_over_a_slow_link_do_not_delay_heartbeats(world, slow):
    a, _ = await funded_cluster(world, "ab")
    world.nats.throttle(slow, 64 << 10)
    beats_s, jobs = [], []

    def on_store(subject, _data):
        if subject == f"{SUBJECTS}node.{slow}":
            beats_s.append(world.loop.time())

    world.store_listeners.append(on_store)
    await drain(a)
    await asyncio.sleep(5)
    for index in range(4):
        (world.root / "work/input").write_bytes(world.rng.randbytes(1_000_000))
        jobs.append(asyncio.create_task(world.submit(a, f"job{index}", SHORT, kind="carried")))
        await asyncio.sleep(1)
    for job in await asyncio.gather(*jobs):
        assert (await world.wait(job)).exit_code == 0
    gap_s = max(later - earlier for earlier, later in itertools.pairwise(beats_s))
    assert gap_s < HEARTBEAT_MS / 1_000 + 3  # In simulated time.
