"""Model calls of several jobs share a grant, a daily limit or an account's energy."""

import asyncio

import pytest

from maxwell.client import requests
from maxwell.gateway.engine.handle import Gateway
from maxwell.market.grants.token import Terms, narrow
from maxwell.records.energy_cost_pair import Amount
from support.simulation.machine.programs import Call, Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.shared_limits import CALL_S, batch_of, granted, payer, stated
from support.simulation.steps import why
from support.simulation.world import J

pytestmark = pytest.mark.slow

SHARE = Amount(J // 2, 42_000)
"""The first trials of gpt-5."""
OPEN_ENDED = Call(Amount(J // 10, 500), Amount(16 * J, 1_280_000), CALL_S, share=SHARE)


def stated_above_the_limit(duration_s):
    """Returns a call that takes no share, and is lowered to all that the limit covers."""
    bound = Amount(0, 10**9)
    return Call(Amount(0, 500), bound, duration_s, share=bound)


@pytest.mark.parametrize("is_member", [False, True])
@pytest.mark.parametrize("limit", ["grant", "daily", "energy"])
@simulated
async def test_batch_makes_its_calls_at_once(world, limit, is_member):
    node, options = await payer(world, limit, 5, is_member=is_member)
    batch = await batch_of(world, node, 12, OPEN_ENDED, OPEN_ENDED, **options)
    await world.until(lambda: granted(batch))
    await asyncio.sleep(CALL_S - 1)
    assert len(granted(batch)) == 12
    await asyncio.sleep(CALL_S)
    assert len(granted(batch)) == 24
    assert (await world.wait(batch)).batch.succeeded == 12


@pytest.mark.parametrize("limit", ["grant", "daily"])
@simulated
async def test_a_small_limit_risks_few_trials_at_first(world, limit):
    node, options = await payer(world, limit, 0.55)
    batch = await batch_of(world, node, 12, OPEN_ENDED, OPEN_ENDED, **options)
    await world.until(lambda: granted(batch))
    await asyncio.sleep(CALL_S - 1)
    assert len(granted(batch)) == 2
    await asyncio.sleep(3 * CALL_S)
    assert min(len(granted(job)) for job in batch.members.values()) == 1
    assert (await world.wait(batch)).batch.succeeded == 12
    assert min(amount.cost_microusd for amount in granted(batch)) >= SHARE.cost_microusd


@simulated
async def test_sub_grants_share_their_parent_and_keep_their_own_limits(world):
    node, options = await payer(world, "grant", 2)
    jobs = [
        world.define(node, f"j{n}", Script((Sleep(1), OPEN_ENDED)), **options) for n in range(4)
    ]
    for job, microusd in zip(jobs, (200_000, 2_000_000, 2_000_000, 2_000_000), strict=True):
        job.token = narrow(job.token, Terms(cost_microusd=microusd))
        await world.send(job)
    await asyncio.sleep(CALL_S - 1)
    small, *others = (amount.cost_microusd for amount in granted(*jobs))
    assert SHARE.cost_microusd <= small <= 200_000
    assert sorted(others) == [SHARE.cost_microusd] * 2 + [OPEN_ENDED.bound.cost_microusd]


@simulated
async def test_limit_that_covers_no_waste_goes_to_one_call_at_a_time(world):
    node, options = await payer(world, "grant", 0.1)
    batch = await batch_of(world, node, 3, OPEN_ENDED, **options)
    assert (await world.wait(batch)).batch.succeeded == 3
    assert sorted(one.cost_microusd for one in granted(batch)) == [99_000, 99_500, 100_000]


@simulated
async def test_last_job_gets_the_whole_maximum_again(world):
    node, options = await payer(world, "daily", 2)
    last = await world.submit(node, "last", Script((Sleep(20), OPEN_ENDED)), **options)
    await batch_of(world, node, 6, OPEN_ENDED, **options)
    await world.wait(last)
    assert granted(last) == [OPEN_ENDED.bound]


@simulated
async def test_small_calls_do_not_starve_a_large_one(world):
    node, options = await payer(world, "daily", 1)
    large = await world.submit(node, "large", Script((Sleep(4), stated(900_000))), **options)
    for number in range(3):
        steps = Sleep(1 + number / 2), *[stated(200_000, 2)] * 15
        await world.submit(node, f"small{number}", Script(steps), **options)
    await asyncio.sleep(8)
    assert granted(large)


@pytest.mark.parametrize("limit", ["grant", "daily"])
@pytest.mark.parametrize("call", [stated(980_000), stated_above_the_limit(CALL_S)])
@simulated
async def test_small_calls_use_funds_that_a_waiting_call_cannot_use_yet(world, limit, call):
    node, options = await payer(world, limit, 1)
    await world.submit(node, "slow", Script((Sleep(1), stated(30_000, 100))), **options)
    large = await world.submit(node, "large", Script((Sleep(2), call)), **options)
    small = await batch_of(world, node, 3, Sleep(2), *[stated(50_000, 1)] * 5, **options)
    await asyncio.sleep(10)
    assert (len(granted(small)), granted(large)) == (15, [])
    await world.wait(large)
    assert granted(large)[0].cost_microusd == min(call.bound.cost_microusd, 1_000_000 - 16 * 500)


@simulated
async def test_queued_call_overtakes_once_it_fits(world):
    node, options = await payer(world, "daily", 1)
    calls = stated(200_000, 100), stated(750_000), stated(900_000), stated(850_000), stated(100_000)
    *_, small = [
        await world.submit(node, f"j{n}", Script((Sleep(1 + n / 2), call)), **options)
        for n, call in enumerate(calls)
    ]
    await asyncio.sleep(CALL_S)
    assert not granted(small)
    await asyncio.sleep(CALL_S)
    assert granted(small)


@simulated
async def test_overtaking_calls_delay_a_call_once_and_do_not_block_what_fits_beside_it(world):
    node, options = await payer(world, "daily", 1)
    await world.submit(node, "first", Script((Sleep(1), stated(500_000))), **options)
    large = await world.submit(node, "large", Script((Sleep(2), stated(700_000))), **options)
    for number in range(2):  # One of them would always be in flight.
        steps = Sleep(3 + 10 * number), *[stated(400_000, 20)] * 3
        await world.submit(node, f"medium{number}", Script(steps), **options)
    small = await world.submit(node, "small", Script((Sleep(9), stated(1_000))), **options)
    await asyncio.sleep(11)
    assert granted(small)
    assert not granted(large)
    await asyncio.sleep(14)
    assert granted(large) == [Amount(0, 700_000)]


@pytest.mark.parametrize("large_jobs", [1, 2])
@simulated
async def test_calls_that_take_the_whole_limit_leave_others_half_of_the_time(world, large_jobs):
    node, options = await payer(world, "daily", 1)
    large = await batch_of(world, node, large_jobs, *[stated_above_the_limit(10)] * 4, **options)
    steps = Sleep(2), *[stated(1_000, 1)] * 40
    small = await world.submit(node, "small", Script(steps), **options)
    await asyncio.sleep(40)
    assert len(granted(small)) >= 15
    assert len(granted(large)) >= 2


@simulated
async def test_exhausted_grant_does_not_delay_its_account(world):
    node, options = await payer(world, "daily", 100)
    grant = await world.make_grant(node, "1 kJ", spend_max="0.2 USD", account="lab")
    batch = await batch_of(world, node, 3, OPEN_ENDED, kind="command", funds="1 J", grant=grant)
    other = await world.submit(node, "other", Script((Sleep(2), OPEN_ENDED)), **options)
    await asyncio.sleep(4)
    assert (len(granted(batch)), granted(other)) == (1, [OPEN_ENDED.bound])
    await world.wait(batch)
    await world.revoke(node, grant)


@pytest.mark.parametrize("event", ["kill", "pause", "raise"])
@simulated
async def test_queue_moves_on_without_a_settlement(world, event):
    node, options = await payer(world, "daily", 1)
    # The long call overtakes the large one, and the last would delay that a second time.
    steps = (
        (Sleep(1), stated(450_000, 2)),
        (Sleep(2), stated(450_000, 60)),
        (Sleep(1.5), stated(900_000)),
        (Sleep(4), stated(200_000)),
    )
    *_, first, second = [
        await world.submit(node, f"j{n}", Script(one), **options) for n, one in enumerate(steps)
    ]
    await asyncio.sleep(6)
    assert not granted(first, second)
    if event == "kill":
        await world.kill(first)
    elif event == "pause":
        await node.client.ask(requests.pause(first.name))
    else:
        await node.client.ask(requests.limit_account("lab", "2 USD/day"))
        world.audit.on_daily_limit(node, "lab", 2_000_000)
    await asyncio.sleep(1)
    assert granted(second)


@pytest.mark.parametrize("is_overtaking", [False, True])
@simulated
async def test_work_for_a_call_does_not_grow_with_waiting_jobs(world, monkeypatch, is_overtaking):
    served, serve = [], Gateway.serve
    monkeypatch.setattr(Gateway, "serve", lambda job: served.append(job) or serve(job))
    node, options = await payer(world, "daily", 0.4)
    if is_overtaking:
        await world.submit(node, "slow", Script((stated(20_000, 30),)), **options)
        await world.submit(
            node, "large", Script((Sleep(0.5), stated_above_the_limit(1))), **options
        )
    batch = await batch_of(world, node, 40, OPEN_ENDED._replace(duration_s=0.2), **options)
    assert (await world.wait(batch)).batch.succeeded == 40
    assert len(served) < 40 * 17


@simulated
async def test_other_jobs_reservations_do_not_shrink_the_limit_that_a_job_reports(world):
    node, options = await payer(world, "grant", 1)
    await world.submit(node, "slow", Script((Sleep(1), stated(900_000, 100))), **options)
    job = await world.submit(node, "quick", Script((Sleep(2), stated(1_000, 1))), **options)
    await world.wait(job)
    assert " of 1.00 USD" in " ".join((await why(job)).split())
