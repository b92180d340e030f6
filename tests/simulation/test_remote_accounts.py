"""A job on another node is limited by, and attributed to, the account that pays for it."""

import pytest

from maxwell.client import requests
from support.simulation.machine.programs import Compute, Script
from support.simulation.scenario import simulated
from support.simulation.steps import (
    IDLE,
    balance,
    drain,
    funded_cluster,
    open_unaudited,
    settled,
    status_when,
)
from support.simulation.world import J

pytestmark = pytest.mark.slow

FOUR_JOULES = Script((Compute(0.8),))
TOP_UP = {"kind": "carried", "account": "lab", "funds": "2 J", "top_up": True}


async def remote_pair(world, funds):
    a, b = await funded_cluster(world, "ab")
    await open_unaudited(a, "lab", funds)
    await drain(a)
    return a, b


@simulated
async def test_top_up_pauses_until_the_paying_account_is_funded(world):
    a, _ = await remote_pair(world, "2 J")
    job = await world.submit(a, "job", FOUR_JOULES, on_broke="pause", **TOP_UP)
    paused = await status_when(job, lambda status: status.paused or status.outcome)
    assert (paused.outcome, paused.paid_credits <= 2 * J) == (None, True)
    await a.client.ask(requests.fund_account("lab", "50 J"))
    ended = await status_when(job, lambda status: status.outcome)
    assert (ended.outcome, ended.node) == ("finished", "b")
    await settled(a)
    assert await balance(a, "lab") == 52 * J - ended.paid_credits


@pytest.mark.parametrize(("joules", "outcome"), [(3, "bankrupt"), (20, "finished")])
@simulated
async def test_top_up_spends_only_what_the_account_can_pay(world, joules, outcome):
    a, _ = await remote_pair(world, f"{joules} J")
    ended = await world.wait(await world.submit(a, "job", FOUR_JOULES, energy_max="1 kJ", **TOP_UP))
    assert (ended.outcome, ended.limit_reached) == (outcome, False)
    assert ended.paid_credits > 2 * J
    await settled(a)
    assert await balance(a, "lab") == joules * J - ended.paid_credits


@simulated
async def test_remote_job_is_attributed_to_the_paying_account(world):
    a, b = await remote_pair(world, "20 J")
    await world.submit(a, "job", IDLE, kind="carried", account="lab", funds="20 J")
    for node in (a, b):
        accounts = await node.client.ask(requests.accounts())
        assert {one.name: one.processes for one in accounts if one.processes} == {"lab": 1}
    metrics = await b.client.ask(requests.ApiRequest("GET", "/metrics", str))
    lines = [line for line in metrics.splitlines() if 'process="job"' in line]
    assert lines
    assert all('account="lab"' in line for line in lines)
