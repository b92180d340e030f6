"""Responses and metrics show a lost lease, a full store and nodes that are down."""

import asyncio

import pytest
from prometheus_client.parser import text_string_to_metric_families

from maxwell.client import requests
from maxwell.cluster.node_api_models import membership
from support.simulation.scenario import simulated
from support.simulation.steps import IDLE, SHORT, await_holder, drain, funded_cluster, refused
from support.simulation.world import attempted

pytestmark = pytest.mark.slow


async def gauges(node):
    """Returns the cluster metrics that are not zero, by state or short name."""
    text = await node.client.ask(requests.ApiRequest("GET", "/metrics", str))
    return {
        sample.labels.get("state") or sample.name.removeprefix("maxwell_cluster_"): sample.value
        for family in text_string_to_metric_families(text)
        for sample in family.samples
        if sample.name.startswith("maxwell_cluster_") and sample.value
    }


async def missing_from_lists(node):
    missing = set()
    for request in (requests.processes(), requests.accounts(), requests.grants()):
        await node.client.ask(request)
        missing.add(node.client.missing_nodes)
    return missing


@simulated
async def test_node_is_reported_as_down_until_its_accounts_are_taken_over(world):
    a, b = await funded_cluster(world, "ab")
    b.destroy()
    assert await missing_from_lists(a) == {"b"}
    await await_holder(a, home="b")
    lost = (await a.client.nodes())["b"]
    assert (lost.state, lost.accounts_on) == ("fenced", "a")
    assert await missing_from_lists(a) == {""}
    assert await gauges(a) == {"connected": 1, "lease_held": 1, "up": 1, "dead": 1}


@simulated
async def test_lease_lost_to_a_stalled_server_is_reported(world):
    (a,) = await funded_cluster(world, "a")
    await world.submit(a, "job", IDLE, funds="50 J")
    await drain(a)
    await world.submit(a, "batch", SHORT, funds="1 J", count=3, parallel=2)
    await asyncio.sleep(1)
    assert (await gauges(a))["waiting_jobs"] == 2
    world.nats.stall_jetstream(True)
    await asyncio.sleep(21)
    status = await a.client.ask(membership())
    assert (status.state, status.has_lease) == ("no_lease", False)
    assert "its cluster jobs are paused" in status.reason
    assert "lease_held" not in await gauges(a)
    world.nats.stall_jetstream(False)
    await world.until(a.client.has_lease, interval_s=0.5)
    assert (await a.client.nodes())["a"].state == "draining"


@simulated
async def test_full_store_rejects_submissions_and_kills_and_is_logged_once(world):
    (a,) = await funded_cluster(world, "a")
    await drain(a)
    queued = await world.submit(a, "waits", IDLE)
    world.nats.is_full = True
    with refused("MX2034", r"out of storage.*'more' was not submitted"):
        await world.submit(a, "more", IDLE)
    with refused("MX2034", r"out of storage.*'waits' was not killed"):
        await world.kill(queued)
    await asyncio.sleep(10)
    assert sum("jobs will wait until space is available" in line for line in world.trace) == 1


@simulated
async def test_read_succeeds_in_the_step_that_finds_the_disk_full(world):
    (a,) = await world.cluster("a", is_member=False)
    a.pause("engine")
    write = asyncio.create_task(attempted(world.make_grant(a, "1 J")))
    read = asyncio.create_task(a.client.ask(requests.accounts()))
    await asyncio.sleep(0.1)
    a.disk.is_full = True
    a.resume()
    assert await write is None
    assert "default" in [account.name for account in await read]
