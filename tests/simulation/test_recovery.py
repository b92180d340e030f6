"""Crashes and restored stores leave the cluster whole and its bills exact."""

import asyncio

import pytest

from simulation.machine.programs import Call, Compute, Script
from simulation.scenario import simulated
from simulation.world import J


@pytest.mark.parametrize("is_remote", [False, True])
@simulated
async def test_call_in_flight_at_a_crash_is_on_its_jobs_bill(world, is_remote):
    a, b = await world.cluster("a", "b", budget="10 kJ", cells=1)
    await world.open_account(a, "lab", 1_000 * J)
    if is_remote:
        await a.client.drain()
    call = Call(duration_s=60)
    job = await world.submit(a, "agent", Script((call,)), kind="carried", account="lab")
    attempt = await world.running(job)
    await world.until(lambda: attempt.calls)
    assert attempt.node is (b if is_remote else a)
    attempt.node.crash()
    await attempt.node.start()
    await world.until(attempt.node.client.has_lease)
    assert (await world.wait(job)).paid_credits > call.bound.energy_uj


@simulated
async def test_nodes_rejoin_after_a_newer_backup_replaces_a_restored_one(world):
    """The store's revisions do not decrease, but each node's row is one of its old heartbeats."""
    nodes = await world.cluster("a", "b")
    older = world.nats.snapshot()
    await asyncio.sleep(120)
    newer = world.nats.snapshot()
    for backup in (older, newer):
        world.nats.rollback(backup)
        await asyncio.sleep(30)
        assert [await node.client.has_lease() for node in nodes] == [True, True]
    job = await world.submit(nodes[0], "job", Script((Compute(1),)))
    assert (await world.wait(job)).exit_code == 0
