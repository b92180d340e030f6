"""An account's daily dollars go to the judged batches that solve the most per dollar."""

import asyncio
from random import Random

import pytest

from maxwell.client import requests
from maxwell.engine.drivers.model_calls.runaway_calls import WAITING_AS_RUNAWAY
from maxwell.market.daily_limits import DAY_S
from maxwell.node.services.batches.daily_dollars import LEAVING, STALL_S_MIN
from support.simulation import faults
from support.simulation.daily_rivals import (
    ACCOUNT,
    Outcome,
    call,
    cost_microusd,
    invoice_microusd,
    open_lab,
    script,
    solved,
    solved_in_order,
    submit_rival,
    submit_rivals,
)
from support.simulation.machine.programs import Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import drain, why
from support.simulation.tasks import send_resume
from support.simulation.world import MIDDAY_S, World

pytestmark = pytest.mark.slow

CENT = 10_000
GOOD = [Outcome(n % 10 != 5, CENT) for n in range(60)]
POOR = [Outcome(n % 10 == 5, 2 * CENT) for n in range(60)]
LOOP = Script((call(CENT // 3),) * 1_000)
LIMIT = 100 * CENT
"""It covers `GOOD`, and a third of `POOR`."""


def scripts(outcomes, call_s=1.0):
    return [script(outcome, call_s) for outcome in outcomes]


def drawn(rng, count, chance, mean_microusd):
    """Returns outcomes whose costs deviate by about 70 % of their mean."""
    costs = (round(mean_microusd * rng.gammavariate(2, 0.5)) + 3 for _ in range(count))
    return [Outcome(rng.random() < chance, cost) for cost in costs]


async def good_and_poor(world, home, good_call_s=1.0, **options):
    tasks = {"good": scripts(GOOD, good_call_s), "poor": scripts(POOR)}
    return await submit_rivals(world, home, tasks, parallel=4, **options)


async def three_with_three_cents(world, call_s):
    """Returns a dear batch, a rapid loop, and a cheap batch that needs most of the limit."""
    home = await open_lab(world, 3 * CENT)
    tasks = {
        "dear": scripts([Outcome(n % 10 == 5, 2_640) for n in range(60)], call_s),
        "loop": [Script((call(180, 0.05),) * 200)] * 12,
        "cheap": scripts([Outcome(n % 10 != 5, 360) for n in range(60)], call_s),
    }
    return await submit_rivals(world, home, tasks, parallel=3)


@pytest.mark.parametrize("call_s", [0.05, 0.5, 2])
@simulated
async def test_rapid_loop_takes_little_of_a_tiny_limit(world, call_s):
    _, loop, cheap = await three_with_three_cents(world, call_s)
    await asyncio.sleep(8)
    assert invoice_microusd(loop) < 3 * CENT // 4
    (count,) = await solved(world, [cheap])
    assert count >= 1.5 * 25  # A third of the limit solves 25.


@pytest.mark.parametrize("fault", [faults.restart, faults.crash])
@simulated
async def test_restart_gives_a_loop_no_fresh_allowance(world, fault):
    _, loop, cheap = await three_with_three_cents(world, 0.5)
    for _ in range(2):
        await asyncio.sleep(8)
        await fault(loop.home, 1)
    await solved(world, [cheap])
    assert invoice_microusd(loop) < 3 * CENT // 4


@simulated
async def test_batch_that_is_resumed_the_next_day_is_not_charged_for_the_first(world):
    world.unix_s = MIDDAY_S + DAY_S // 2 - 90
    home = await open_lab(world, 60 * CENT)
    tasks = scripts([Outcome(True, CENT)] * 150, 0.5)
    resumed = await submit_rival(world, home, "eval", tasks, parallel=4)
    (yesterday,) = await solved(world, [resumed])
    await asyncio.sleep(100)
    for job in resumed.members.values():
        job.row_id = "replaced"  # The audit must expect new jobs of these names.
    resumed.members = {(index, 0): job for index, job in resumed.members.items()}
    resumed.retries = 0
    rival = await submit_rival(world, home, "rival", tasks, parallel=4)
    await world.until(lambda: invoice_microusd(rival) >= 28 * CENT)
    await send_resume(resumed, home)
    in_total, by_rival = await solved(world, [resumed, rival])
    assert in_total - yesterday == pytest.approx(by_rival, abs=6)


@pytest.mark.parametrize("names", ["a", "ab"])
@simulated
async def test_cheap_batch_gets_the_dollars_beside_a_dear_one_and_a_loop(world, names):
    home = await open_lab(world, 150 * CENT, names)
    if home.is_member:
        await drain(home)  # Every call is paid from another node.
    good = GOOD + GOOD[:40]
    tasks = {"dear": scripts([Outcome(n == 5, 4 * CENT) for n in range(60)]), "loop": [LOOP] * 60}
    dear, loop, cheap = await submit_rivals(
        world, home, tasks | {"cheap": scripts(good)}, parallel=4
    )
    (count,) = await solved(world, [cheap])
    equal = solved_in_order(good, 50 * CENT) + 1
    assert count >= 1.5 * equal
    assert min(invoice_microusd(dear), invoice_microusd(loop)) >= invoice_microusd(cheap) // 16


@simulated
async def test_fast_poor_batch_leaves_dollars_for_a_slow_good_one(world):
    home = await open_lab(world, LIMIT)
    good, poor = await good_and_poor(world, home, good_call_s=4)
    await asyncio.sleep(100)
    status = await world.status(poor)
    assert (status.reason, status.batch.active) == (LEAVING, 0)
    standing = status.batch.standing
    assert (standing.resource, standing.leader) == ("dollars", "good")
    assert standing.share_ppm == pytest.approx(400_000, abs=50_000)
    assert (await solved(world, [good])) == [54]
    assert (await solved(world, [poor])) == [2]


@simulated
async def test_started_tasks_finish_before_the_dollars_run_out(world):
    home = await open_lab(world, LIMIT // 2)
    batches = await good_and_poor(world, home)
    await solved(world, batches)
    attempts = [one for batch in batches for job in batch.members.values() for one in job.attempts]
    wasted = sum(c.price.cost_microusd for one in attempts if one.refused for c in one.calls)
    assert wasted <= 2 * CENT


@pytest.mark.parametrize("options", [{"parallel": 8}, {}], ids=str)
@pytest.mark.parametrize("slowness", [1, 10])
@pytest.mark.parametrize("seed", range(2))
@simulated
async def test_equal_batches_get_over_a_third_each(world, seed, slowness, options):
    rng = Random(seed)
    home = await open_lab(world, 60 * CENT)
    tasks = {
        "quick": scripts(drawn(rng, 80, 0.5, CENT), 0.3),
        "slow": scripts(drawn(rng, 80, 0.5, CENT), 0.3 * slowness),
    }
    batches = await submit_rivals(world, home, tasks, **options)
    await solved(world, batches)
    invoices = [invoice_microusd(batch) for batch in batches]
    assert 3 * min(invoices) > sum(invoices)


@simulated
async def test_few_dear_tasks_that_come_first_leave_an_equal_batch_a_third(world):
    home = await open_lab(world, 120 * CENT)
    dear, usual = [Outcome(True, 10 * CENT)], [Outcome(True, CENT)] * 5
    tasks = {
        "unlucky": scripts((usual + dear) * 3 + usual * 36),
        "lucky": scripts(usual * 36 + (usual + dear) * 3),
    }
    batches = await submit_rivals(world, home, tasks, parallel=4)
    await solved(world, batches)
    invoices = [invoice_microusd(batch) for batch in batches]
    assert 3 * min(invoices) > sum(invoices)


@pytest.mark.parametrize("seed", range(2))
@simulated
async def test_four_models_solve_more_than_with_equal_dollars(world, seed):
    rng = Random(seed)
    terms = (0.75, CENT), (0.7, 2 * CENT), (0.6, 6 * CENT), (0.8, 7 * CENT)
    models = [drawn(rng, 120, chance, cost) for chance, cost in terms]
    limit = sum(map(cost_microusd, models)) // 8
    home = await open_lab(world, limit)
    tasks = {f"model{n}": scripts(model) for n, model in enumerate(models)}
    count = sum(await solved(world, await submit_rivals(world, home, tasks)))
    assert count >= 1.1 * sum(solved_in_order(model, limit // 4) for model in models)


def starts_and_verdicts(limit_microusd, tasks, verdict_weights, **options):
    async def scenario(world):
        home = await open_lab(world, limit_microusd, verdict_weights=verdict_weights)
        batches = await submit_rivals(world, home, tasks, **options)
        return await solved(world, batches), world.loop.time()

    return World().run(scenario)


@pytest.mark.parametrize("limit", [200 * CENT, 10_000 * CENT])
def test_nothing_waits_if_the_dollars_suffice(limit):
    tasks = {"good": scripts(GOOD), "poor": scripts(POOR)}
    counts, end_s = starts_and_verdicts(limit, tasks, "account", parallel=8)
    same_counts, same_end_s = starts_and_verdicts(limit, tasks, "off", parallel=8)
    assert counts == same_counts == [54, 6]
    assert end_s < same_end_s + 0.5  # Virtual time; a task takes 3.5 s.


@pytest.mark.parametrize(
    ("settings", "options"),
    [({"verdict_weights": "off"}, {}), ({}, {"urgency": 0.5}), ({}, {"judge": None})],
    ids=str,
)
@simulated
async def test_unweighted_batch_spends_as_it_comes(world, settings, options):
    home = await open_lab(world, LIMIT, **settings)
    good = await submit_rival(world, home, "good", scripts(GOOD), parallel=4)
    poor = await submit_rival(world, home, "poor", scripts(POOR), parallel=4, **options)
    await solved(world, [good, poor])
    assert invoice_microusd(poor) > 0.6 * LIMIT


@pytest.mark.parametrize("end", ["kill", "pause"])
@simulated
async def test_dollars_of_a_batch_that_stops_go_to_the_other(world, end):
    home = await open_lab(world, LIMIT)
    good, poor = await good_and_poor(world, home, good_call_s=4)
    await asyncio.sleep(50)
    assert (await world.status(poor)).reason == LEAVING
    await getattr(world, end)(good)
    await world.wait(poor)
    assert invoice_microusd(good) + invoice_microusd(poor) > LIMIT - 2 * CENT


@simulated
async def test_dollars_of_a_stalled_batch_go_to_the_other(world):
    home = await open_lab(world, LIMIT)
    hung = Script((Sleep(3_000),))
    tasks = {"good": scripts(GOOD[:16]) + [hung] * 60, "poor": scripts(POOR)}
    good, poor = await submit_rivals(world, home, tasks, parallel=4)
    await asyncio.sleep(STALL_S_MIN + 5)
    assert (await world.status(poor)).reason == LEAVING
    await asyncio.wait_for(world.wait(poor), 60)
    assert invoice_microusd(good) + invoice_microusd(poor) > LIMIT - 2 * CENT


@simulated
async def test_no_dollars_are_kept_past_midnight(world):
    world.unix_s = MIDDAY_S + DAY_S // 2 - 70
    home = await open_lab(world, LIMIT)
    batches = await good_and_poor(world, home, good_call_s=4)
    # One day's limit covers neither all of `poor`, nor its second half beside all of `good`.
    assert await solved(world, batches) == [54, 6]


@simulated
async def test_runaway_waits_without_losing_its_time_or_its_verdict(world):
    home = await open_lab(world, LIMIT)
    long = Script((call(CENT // 2),) * 16)
    tasks = {"good": scripts(GOOD), "long": [long] * 12}
    good, runaway = await submit_rivals(world, home, tasks, parallel=4, deadline="20 s")
    await asyncio.sleep(15)
    assert (await world.status(runaway.members[1])).reason == WAITING_AS_RUNAWAY
    assert WAITING_AS_RUNAWAY in await why(runaway.members[1])
    await asyncio.sleep(25)
    await home.client.ask(requests.limit_account(ACCOUNT, "10 USD/day"))
    assert await solved(world, [good, runaway]) == [54, 12]


@simulated
async def test_two_loops_do_not_wait_for_each_other(world):
    home = await open_lab(world, LIMIT // 2)
    batches = await submit_rivals(world, home, {"one": [LOOP] * 9, "two": [LOOP] * 9}, parallel=4)
    assert await asyncio.wait_for(solved(world, batches), 60) == [0, 0]
