"""A new node joins through a slow NATS server, and says what it waits for until then."""

import asyncio
from contextlib import suppress

import pytest

from maxwell.client import requests
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.jobs.queue_worker import QueueWorker
from maxwell.cluster.node_api_models import membership
from maxwell.errors import MaxwellError
from maxwell.records.api.models import Submission
from support.simulation.scenario import simulated
from support.simulation.world import ViolationError, World


@pytest.mark.parametrize("delay_s", [0.3, 0.7, 1.5, 3])
@simulated
async def test_node_joins_although_its_first_heartbeat_is_not_acknowledged(world, delay_s):
    world.nats.delay("a", inbound_s=delay_s)
    a = world.add_node("a")
    await a.start()
    assert await world.next_note("a stores .*node.a ", 60)
    world.nats.partition("a")
    await asyncio.sleep(7)
    world.nats.heal("a")
    await world.until(a.client.has_lease, timeout_s=150, interval_s=1)


async def assert_waits_for(world, node, awaited):
    await asyncio.sleep(35)
    message = f"has not joined the cluster yet: waiting for {awaited}"
    assert sum(message in line for line in world.trace) == 1
    assert awaited in (await node.client.ask(membership())).reason


@simulated
async def test_node_names_each_step_that_it_waits_for(world):
    world.nats.stop()
    a = world.add_node("a")
    await a.start()
    assert await world.next_note("waiting for a connection to NATS", 60)
    a.pause("engine")
    world.nats.start()
    await assert_waits_for(world, a, "its engine to respond")
    world.nats.stall_jetstream(True)
    a.resume()
    await assert_waits_for(world, a, "NATS to send the cluster's records")
    world.nats.is_full = True
    world.nats.stall_jetstream(False)
    await assert_waits_for(world, a, "NATS to store its heartbeat")
    world.nats.is_full = False
    await world.until(a.client.has_lease, interval_s=1)
    assert not (await a.client.ask(membership())).reason


def test_failed_loop_ends_the_api_process_although_another_ignores_a_cancellation(monkeypatch):
    """The engine restarts a process that ends. One that lingers would never send a heartbeat."""

    def fail(*_):
        raise RuntimeError("injected")

    async def swallow_cancellation(_worker):
        with suppress(asyncio.CancelledError):  # The NATS client does, if a reply has just arrived.
            await asyncio.Event().wait()
        await asyncio.Event().wait()

    async def scenario(world):
        await world.add_node("a").start()
        await asyncio.sleep(150)

    monkeypatch.setattr(Reconciler, "reconcile", fail)
    monkeypatch.setattr(QueueWorker, "run", swallow_cancellation)
    with pytest.raises(ViolationError, match="injected"):
        World().run(scenario)


@pytest.mark.parametrize("options", [{"process": {"restart": "lost"}}, {"carry": True}])
@simulated
async def test_new_node_refuses_a_job_for_the_cluster_until_it_has_joined(world, options):
    world.nats.stop()
    a = world.add_node("a")
    await a.start()
    await asyncio.sleep(10)
    process = {"module": "samples:hello.wasm", "args": ["job"], **options.get("process", {})}
    submission = Submission(process=process, folder="/", carry="carry" in options)
    with pytest.raises(MaxwellError, match="has not joined the cluster"):
        await a.client.ask(requests.submit(submission))
