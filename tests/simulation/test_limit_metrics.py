"""`/metrics` shows what is left of each dollar limit, on the node that holds it."""

import asyncio

import pytest
from prometheus_client.parser import text_string_to_metric_families

from maxwell.client import requests
from support.simulation.machine.programs import Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import drain, funded_cluster
from support.simulation.task_batches import CALL, define

pytestmark = pytest.mark.slow


async def limits(node):
    text = await node.client.ask(requests.ApiRequest("GET", "/metrics", str))
    samples = (one for family in text_string_to_metric_families(text) for one in family.samples)
    return {
        (one.name.removeprefix("maxwell_"), *one.labels.values()): one.value
        for one in samples
        if "_spend_" in one.name
    }


@simulated
async def test_home_shows_what_calls_on_another_node_have_left(world):
    a, b = await funded_cluster(world, "ab")
    await a.client.ask(requests.limit_account("default", "5 USD/day"))
    world.audit.on_daily_limit(a, "default", 5_000_000)
    await drain(a)
    script = Script((CALL, Sleep(60)))
    batch = await world.send(define(world, a, script, 2, total_spend_max="3 USD"))
    await asyncio.sleep(30)
    assert await limits(a) == {
        ("account_spend_max_dollars", "default"): 5,
        ("account_spend_left_dollars", "default"): 4.98,
        ("batch_spend_max_dollars", batch.name, "default"): 3,
        ("batch_spend_left_dollars", batch.name, "default"): 2.98,
    }
    assert await limits(b) == {}
    await world.wait(batch)
    assert not any(name.startswith("batch") for name, *_ in await limits(a))


@simulated
async def test_grant_is_shown_by_its_id_until_it_is_revoked(world):
    (a,) = await funded_cluster(world, "a", is_member=False)
    grant = await world.make_grant(a, "100 J", spend_max="1 USD", holder="ann")
    await world.wait(await world.submit(a, "job", Script((CALL,)), kind="command", grant=grant))
    labels = grant.id, "ann", "default"
    assert await limits(a) == {
        ("grant_spend_max_dollars", *labels): 1,
        ("grant_spend_left_dollars", *labels): 0.99,
    }
    await world.revoke(a, grant)
    assert await limits(a) == {}
