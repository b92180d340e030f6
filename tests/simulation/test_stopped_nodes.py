"""A stopped node makes lookups and reports incomplete until it returns or is removed."""

import asyncio

import pytest

from maxwell.client import requests
from maxwell.cluster import node_api_models
from support.simulation.scenario import simulated
from support.simulation.steps import (
    PROPAGATION_S,
    await_holder,
    funded_cluster,
    join,
    open_unaudited,
    refused,
    retire,
)
from support.simulation.world import J

pytestmark = pytest.mark.slow


async def grant_holders(node):
    return [grant.node for grant in await node.client.ask(requests.grants())]


@simulated
async def test_account_name_is_not_resolved_while_a_peer_is_down(world):
    a, b, c = await funded_cluster(world, "abc")
    for node in (b, c):
        await open_unaudited(node, "lab", "0 J")
    await c.stop()
    await asyncio.sleep(PROPAGATION_S)
    with refused("MX2031", "not responding: c") as refusal:
        await a.client.ask(requests.close_account("lab"))
    assert "lab@b" in refusal.value.hint
    assert (await a.client.ask(requests.fund_account("lab@b", "1 J"))).node == "b"
    assert (await b.client.ask(requests.fund_account("lab", "1 J"))).balance_credits == 2 * J


@simulated
async def test_removed_node_is_ignored_until_it_rejoins(world):
    a, b, c = await funded_cluster(world, "abc")
    grant = await world.make_grant(a, "1 J", account="default@c")
    for name, code, text in (
        ("a", "MX2005", "is up"),
        ("c", "MX2005", "is up"),
        ("d", "MX2002", "not found"),
    ):
        with refused(code, text):
            await a.client.ask(node_api_models.remove(name))
    await c.stop()
    await asyncio.sleep(PROPAGATION_S)
    await b.client.usage()
    assert b.client.missing_nodes == "c"

    await a.client.remove(c)
    await asyncio.sleep(PROPAGATION_S)
    assert (await a.client.nodes()).keys() == (await b.client.nodes()).keys() == {"a", "b"}
    with refused("MX2002", "not found"):
        await b.client.remove(c)
    await b.stop()
    await join(b)
    await asyncio.sleep(2)
    for node in (a, b):
        await node.client.usage()
        assert not node.client.missing_nodes
        with refused("MX2002"):
            await node.client.ask(requests.fund_account("typo", "1 J"))
        assert await grant_holders(node) == ["a"]

    await join(c)
    await await_holder(c, a, home="c")
    assert "c" in await a.client.nodes()
    assert await grant_holders(a) == ["c"]
    assert (await world.revoke(a, grant)).node == "c"


@pytest.mark.parametrize("change", ["revocation", "limit"])
@simulated
async def test_change_waits_until_a_rejoining_node_has_its_accounts_back(world, change):
    a, b = await funded_cluster(world, "ab")
    grant = await world.make_grant(b, "1 J")
    await retire(b, a)
    await await_holder(a, home="b")
    a.pause()
    await join(b)
    request = {
        "revocation": requests.revoke_grant(grant.id),
        "limit": requests.limit_account("default", "1 USD/day"),
    }[change]
    answer = asyncio.create_task(b.client.ask(request))
    await asyncio.sleep(1)
    a.resume()
    assert (await answer).node == "b"
