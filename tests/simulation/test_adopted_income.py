"""An account keeps receiving income, and can be funded, while another node holds it."""

import asyncio

import pytest

from maxwell.client import requests
from support.simulation.machine.programs import Compute, Script
from support.simulation.scenario import simulated
from support.simulation.steps import (
    await_holder,
    balance,
    funded_cluster,
    join,
    open_unaudited,
    refused,
    retire,
)
from support.simulation.world import J


async def shares_ppm(node):
    return {one.name: one.share_ppm for one in await node.client.ask(requests.accounts())}


@pytest.mark.slow
@pytest.mark.parametrize("is_removed", [True, False])
@simulated
async def test_batch_of_a_default_account_survives_its_home(world, is_removed):
    a, b = await world.cluster("a", "b")
    savings = (await a.client.ask(requests.supply())).held_credits
    await open_unaudited(a, "other", f"{savings - 20 * J} uJ")  # A short batch now outlasts them.
    terms = {"kind": "carried", "restart": "lost", "count": 20, "parallel": 2}
    batch = await world.submit(a, "many", Script((Compute(1),)), **terms)
    await world.until(lambda: len(batch.members) >= 3)
    a.destroy()
    await await_holder(b)
    if is_removed:
        await b.client.remove(a)
    assert (await world.wait(batch, via=b)).batch.succeeded == 20


@simulated
async def test_adopter_divides_its_unallocated_income_until_the_home_returns(world):
    a, b = await world.cluster("a", "b", power="40 W")
    await open_unaudited(a, "lab", "1 J", share="50 %")
    await open_unaudited(a, "fixed", "1 J")
    await open_unaudited(b, "own", "1 J", share="20 %")
    before = await shares_ppm(b)
    await retire(a, b)
    await await_holder(b)
    adopted = {"default@a": 200_000, "lab": 200_000, "fixed": 0}
    assert await shares_ppm(b) == {"default": 400_000, "own": 200_000, **adopted}
    await b.stop()
    await join(b)
    await await_holder(b)
    assert await shares_ppm(b) == {"default": 400_000, "own": 200_000, **adopted}
    held = await balance(b, "lab")
    await asyncio.sleep(60)
    earned = await balance(b, "lab") - held
    assert 0.15 * 40 * 60 * J < earned <= 0.2 * 40 * 61 * J
    await join(a)
    await await_holder(a, b)
    assert await shares_ppm(b) == before
    assert held + earned <= await balance(a, "lab") < held + earned + 200 * J


@simulated
async def test_adopted_savings_above_the_cap_neither_expire_nor_grow(world):
    a = world.add_node("a", budget="1 MJ", cells=1)
    b = world.add_node("b", power="40 W", cells=1)
    await join(a)
    await join(b)
    await asyncio.sleep(2)
    await retire(a, b)
    await await_holder(b)
    await asyncio.sleep(30)
    assert await balance(b, "default@a") == 10**6 * J


@simulated
async def test_operator_funds_adopted_accounts_from_the_adopter(world):
    a, b = await funded_cluster(world, "ab")
    await open_unaudited(a, "lab", "99 kJ")
    await retire(a, b)
    await await_holder(b)
    await b.client.ask(requests.fund_account("default@a", "2 kJ"))
    await b.client.ask(requests.fund_account("lab", "1 kJ"))
    await b.client.ask(requests.fund_account("lab", "5 kJ"))
    with refused("MX1301"):
        await b.client.ask(requests.fund_account("default@a", "1 MJ"))
    await join(a)
    await await_holder(a, b)
    balances = [await balance(b, name) for name in ("default", "default@a", "lab")]
    assert balances == [93_000 * J, 2_000 * J, 105_000 * J]
