"""A call reserves its model's whole context only if that delays no other call."""

import asyncio

import pytest

from maxwell.records.energy_cost_pair import Amount
from support.simulation.machine.programs import Call, Script, Sleep
from support.simulation.money import check_all, lab_cluster, limit_lab
from support.simulation.scenario import simulated
from support.simulation.shared_limits import granted
from support.simulation.steps import drain

PRICE, BOUND, CONTEXT = Amount(0, 1_000), Amount(0, 30_000), Amount(0, 600_000)
CALL = Call(PRICE, BOUND, duration_s=2, optional=CONTEXT)
AGENT = {"kind": "carried", "account": "lab", "funds": "10 J"}
with_either_payer = pytest.mark.parametrize(
    "names",
    [pytest.param("a", id="local"), pytest.param("ab", id="remote", marks=pytest.mark.slow)],
)


async def lab(world, names, limit_microusd):
    """Returns the account's node. Its jobs run on the last node."""
    home, *peers = await lab_cluster(world, names)
    await limit_lab(home, limit_microusd)
    if peers:
        await drain(home)
    return home


@with_either_payer
@simulated
async def test_context_is_reserved_unless_other_jobs_need_the_funds(world, names):
    home = await lab(world, names, 1_000_000)
    lone = await world.submit(home, "lone", Script((CALL, CALL)), **AGENT)
    await world.wait(lone)
    assert granted(lone) == [CONTEXT] * 2
    script = Script((Sleep(3), CALL))
    jobs = [await world.submit(home, f"j{n}", script, **AGENT) for n in range(3)]
    await world.until(lambda: len(granted(*jobs)) == 3)
    # No further call is expected beside the last.
    assert sorted(granted(*jobs), key=lambda amount: amount.cost_microusd)[:2] == [BOUND] * 2
    for job in jobs:
        await world.wait(job)
    await check_all(world)


@with_either_payer
@simulated
async def test_calls_take_turns_at_a_rate_limit(world, names):
    home = await lab(world, names, 100_000_000)
    call = CALL._replace(slots=1)
    job = await world.submit(
        home, "j", Script((call._replace(is_awaited=False), call, Sleep(3))), **AGENT
    )
    await world.wait(job)
    assert granted(job) == [CONTEXT, CONTEXT if names == "a" else BOUND]


@simulated
async def test_context_neither_pauses_a_job_nor_counts_as_its_need(world):
    home = await lab(world, "a", 100_000_000)
    options = AGENT | {"kind": "command", "spend_max": "0.1 USD", "on_spend_max": "pause"}
    job = await world.submit(home, "fits", Script((CALL,)), **options)
    await world.wait(job)
    assert granted(job) == [BOUND]
    job = await world.submit(home, "poor", Script((CALL,)), spend_max="0.01 USD", **AGENT)
    (bill,) = (await world.wait(job)).models
    assert (bill.refused, bill.wanted_microusd) == (1, BOUND.cost_microusd)


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "reserved"), [(100_000_000, CONTEXT), (1_000_000, BOUND)])
@simulated
async def test_lease_covers_calls_while_the_payer_is_away(world, limit, reserved):
    home = await lab(world, "ab", limit)
    job = await world.submit(home, "j", Script((CALL, Sleep(0.5)) * 12), **AGENT)
    await world.until(lambda: len(granted(job)) == 6)
    home.crash()
    await asyncio.sleep(9)
    assert granted(job)[6:9] == [reserved] * 3
    await home.start()
    await world.wait(job)
    await check_all(world)
