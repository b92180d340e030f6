"""Verdicts decide how judged batches share a provider's one slot, or a cap on model power."""

import asyncio
from collections import Counter

import pytest

from maxwell.client import requests
from maxwell.engine.drivers.model_calls.runaway_calls import WAITING_AS_RUNAWAY
from maxwell.records.batch_holds import HOLD_REASONS
from maxwell.records.energy_cost_pair import Amount
from maxwell.records.task_results import TaskList
from support.simulation import daily_rivals
from support.simulation.machine.programs import Call, Compute, Script, Sleep
from support.simulation.rivals import submit_judged
from support.simulation.scenario import simulated
from support.simulation.steps import drain, funded_cluster
from support.simulation.world import J

pytestmark = pytest.mark.slow
PACED = {"parallel": 64, "has_default_parallel": True, "total_spend_max": "5 USD"}
"""A batch with these options starts jobs only as the provider has room."""


def call(joules=100, **terms):
    """Returns a call of which a node can make four in a second."""
    amount = Amount(joules * J, 10)
    return Call(amount, amount, 0.25, **{"slots": 1} | terms)


async def submit(world, node, name, steps, solved_of_ten, count=400, **options):
    """Submits a batch whose judge accepts some tasks of every ten."""
    codes = [int((index + 6) % 10 >= solved_of_ten) for index in range(count)]
    scripts = [Script(tuple(steps), (code,)) for code in codes]
    return await submit_judged(world, node, name, scripts, **{"parallel": 8} | options)


async def cheap(world, node, name="cheap", **options):
    return await submit(world, node, name, [call()] * 2, 9, **options)


async def dear(world, node, **options):
    return await submit(world, node, "dear", [call(400)] * 4, 1, **options)


async def loop(world, node, **options):
    return await submit(world, node, "loop", [call()] * 2_000, 0, **options)


async def submit_list(world, node, name, steps, solved_of_ten, count=160, **options):
    """Submits a task list with default options. Its jobs start as fast as the cores allow."""
    tasks = TaskList(["id"], [[str(index)] for index in range(count)])
    options = {"tasks": tasks, "parallel": count, "has_default_parallel": True} | options
    return await submit(world, node, name, [Compute(0.2), *steps], solved_of_ten, count, **options)


def calls(batch):
    return sum(len(one.calls) for job in batch.members.values() for one in job.attempts)


async def shares(batches, duration_s):
    """Returns each batch's part of the calls of the next seconds."""
    before = [calls(batch) for batch in batches]
    await asyncio.sleep(duration_s)
    made = [calls(batch) - count for batch, count in zip(batches, before, strict=True)]
    return [count / sum(made) for count in made]


async def one_node(world, **settings):
    (node,) = await world.cluster("a", is_member=False, **settings)
    return node


@pytest.mark.parametrize("resource", ["rate_limit", "model_power"])
@simulated
async def test_batch_that_solves_most_gets_the_resource(world, resource):
    is_power = resource == "model_power"
    node = await one_node(world, **({"model_power": "600 W"} if is_power else {}))
    small, large = call(slots=int(not is_power)), call(400, slots=int(not is_power))
    batches = (
        await submit(world, node, "cheap", [small] * 2, 9),
        await submit(world, node, "dear", [large] * 4, 1),
        await submit(world, node, "loop", [small] * 2_000, 0),
    )
    await asyncio.sleep(90)
    best, poor = [await world.status(batch) for batch in batches[:2]]
    sizes = (1, 4 if is_power else 1, 1)
    used = sum(calls(batch) * size for batch, size in zip(batches, sizes, strict=True))
    solved_by_equal_shares = used / 3 * (0.9 / 2 + 0.1 / 4 / sizes[1])
    assert best.results + poor.results >= 1.5 * solved_by_equal_shares
    await asyncio.sleep(30)
    best, poor, looping = [await world.status(batch) for batch in batches]
    assert (best.batch.standing.resource, best.batch.standing.share_ppm) == (resource, 888_888)
    assert (looping.batch.standing.leader, looping.batch.standing.weight_ppm) == ("cheap", 62_500)
    assert poor.batch.active <= 2
    assert poor.reason == HOLD_REASONS["weight"]
    assert min(await shares(batches, 60)) > 0.01


@pytest.mark.parametrize("resource", ["rate_limit", "model_power"])
@simulated
async def test_batch_that_solves_most_gets_the_resource_by_default(world, resource):
    """If all jobs started before the first verdicts, every call would be overdue."""
    is_power = resource == "model_power"
    node = await one_node(world, **({"model_power": "600 W"} if is_power else {}))
    small, large = call(slots=int(not is_power)), call(400, slots=int(not is_power))
    batches = (
        await submit_list(world, node, "dear", [large] * 4, 1),
        await submit_list(world, node, "loop", [small] * 2_000, 0),
        await submit_list(world, node, "cheap", [small] * 2, 9, count=200),
    )
    await asyncio.sleep(90)
    sizes = (4 if is_power else 1, 1, 1)
    used = sum(calls(batch) * size for batch, size in zip(batches, sizes, strict=True))
    assert used >= 0.95 * 90 * (6 if is_power else 4)
    solved = sum([(await world.status(batch)).results for batch in batches])
    solved_by_equal_shares = used / 3 * (0.9 / 2 + 0.1 / 4 / sizes[0])
    assert solved >= 1.5 * solved_by_equal_shares


@pytest.mark.parametrize(
    "steps",
    [[Sleep(15), call(), call()], [call(), Sleep(15), call()], [call(), Sleep(30)]],
    ids=["before", "between", "after"],
)
@simulated
async def test_rivals_with_long_local_work_keep_the_limit_busy_by_default(world, steps):
    node = await one_node(world)
    batches = [await submit_list(world, node, name, steps, 9, count=200) for name in "ab"]
    await asyncio.sleep(20)
    before = sum(map(calls, batches))
    await asyncio.sleep(60)
    assert sum(map(calls, batches)) - before >= 0.95 * 4 * 60


@simulated
async def test_batch_with_few_calls_starts_all_its_jobs_beside_a_rival(world):
    node = await one_node(world)
    await submit_list(world, node, "cheap", [call()] * 2, 9)
    slow = await submit_list(world, node, "slow", [call(), Sleep(600)], 9, count=40)
    await asyncio.sleep(30)
    assert (await world.status(slow)).batch.active == 40


@simulated
async def test_batch_without_a_rival_starts_only_the_jobs_that_keep_the_limit_busy(world):
    node = await one_node(world)
    alone = await submit_list(world, node, "alone", [call()] * 20, 9, count=40)
    await asyncio.sleep(15)
    before = calls(alone)
    await asyncio.sleep(15)
    assert (await world.status(alone)).batch.active < 10
    assert calls(alone) - before >= 0.95 * 4 * 15


@simulated
async def test_equal_batches_keep_their_own_parallel(world):
    node = await one_node(world)
    batches = [await cheap(world, node, name, parallel=24) for name in "ab"]
    await asyncio.sleep(30)
    assert [(await world.status(batch)).batch.active for batch in batches] == [24, 24]


@pytest.mark.parametrize(("options", "least"), [({"judge": None}, 0.45), ({}, 0.3)], ids=str)
@simulated
async def test_batches_keep_up_by_default_with_jobs_that_started_earlier(world, options, least):
    """Calls without a weight, and overdue ones, get turns in proportion to their number."""
    node = await one_node(world)
    steps = [call()] * 2_000
    earlier = await submit(world, node, "earlier", steps, 9, count=80, parallel=80, **options)
    later = [await submit_list(world, node, name, steps, 9, count=40) for name in "ab"]
    await asyncio.sleep(40)
    assert 1 - (await shares((earlier, *later), 40))[0] > least


@simulated
async def test_loser_gets_everything_once_it_is_alone(world):
    node = await one_node(world)
    best, poor = await cheap(world, node, count=100), await dear(world, node)
    await world.wait(best)
    before = calls(poor)
    await asyncio.sleep(20)
    assert calls(poor) - before >= 0.95 * 4 * 20
    status = await world.status(poor)
    assert (status.batch.active, status.batch.standing, status.reason) == (8, None, None)


@simulated
async def test_loser_gets_what_the_best_batch_leaves(world):
    node = await one_node(world)
    best = await submit(world, node, "cheap", [call(), Sleep(1), call()], 10, parallel=1)
    poor = await submit(world, node, "dear", [Sleep(2), call(400)] * 2, 1, parallel=16)
    await asyncio.sleep(90)
    before = calls(best) + calls(poor)
    await asyncio.sleep(60)
    assert (await world.status(poor)).batch.standing.weight_ppm == 62_500
    assert calls(best) + calls(poor) - before >= 0.9 * 4 * 60


@pytest.mark.parametrize("jobs", [40, 100])
@simulated
async def test_equal_batches_share_equally_whatever_their_jobs(world, jobs):
    node = await one_node(world)
    batches = await cheap(world, node), await cheap(world, node, "wide", parallel=jobs)
    await asyncio.sleep(0 if jobs == 40 else 60)  # Until its first tasks end, calls are overdue.
    assert await shares(batches, 40) == pytest.approx([0.5, 0.5], abs=0.07)


@pytest.mark.parametrize(("scope", "least"), [("off", 0.03), ("account", 0.1)])
@simulated
async def test_very_wide_batch_takes_less_than_without_weights(world, scope, least):
    """Its 200 jobs cannot all wait for equal shares within the patience of their clients."""
    node = await one_node(world, verdict_weights=scope)
    batches = await cheap(world, node), await cheap(world, node, "wide", parallel=200)
    narrow, _ = await shares(batches, 100)
    assert least < narrow < 2.5 * least


@simulated
async def test_best_batch_starts_enough_jobs_to_use_its_share_by_default(world):
    node = await one_node(world)
    best = await submit(world, node, "cheap", [Sleep(1.5), call()], 9, count=1_000, **PACED)
    looping = await loop(world, node, **PACED)
    await asyncio.sleep(40)
    assert (await shares((best, looping), 80))[0] > 0.75


@simulated
async def test_equal_batches_start_enough_jobs_to_use_their_shares_by_default(world):
    node = await one_node(world)
    short = await submit(world, node, "short", [Sleep(1.5), call(800)], 9, count=1_000, **PACED)
    long = await submit(world, node, "long", [call()] * 8, 9, **PACED)
    await asyncio.sleep(40)
    assert min(await shares((short, long), 80)) > 1 / 3


@pytest.mark.parametrize(
    ("settings", "setup_s", "call_s"),
    [({"model_power": "100 W"}, 1, 0.7), ({}, 15, 3)],
    ids=["two limits", "slow start"],
)
@simulated
async def test_batches_start_no_more_jobs_than_can_get_a_turn(world, settings, setup_s, call_s):
    node = await one_node(world, **settings)
    steps = [Sleep(setup_s), *[call(timeout_s=60)._replace(duration_s=call_s)] * 3]
    batches = [await submit(world, node, name, steps, 10, **PACED) for name in "ab"]
    await asyncio.sleep(250)
    earlier = {job for batch in batches for job in batch.members.values()}
    await asyncio.sleep(150)
    later = {job for batch in batches for job in batch.members.values()} - earlier
    assert 0 < len(later) < 64
    assert not any(one.has_timed_out for job in later for one in job.attempts)


@simulated
async def test_short_timeout_gives_a_losing_batch_no_more_turns_than_without_weights(world):
    node = await one_node(world)
    best = await cheap(world, node, parallel=24, count=1_000)
    hasty = await submit(world, node, "hasty", [call(400, timeout_s=4)] * 4, 1, parallel=4)
    await asyncio.sleep(60)
    assert any(one.has_timed_out for job in hasty.members.values() for one in job.attempts)
    assert (await shares((best, hasty), 40))[1] < 1.2 * 4 / 28


@simulated
async def test_slow_tasks_of_the_same_cost_keep_their_share(world):
    node = await one_node(world)
    quick = await cheap(world, node)
    slow = await submit(world, node, "slow", [call(), Sleep(36), call()], 9, parallel=60)
    found = await shares((quick, slow), 100)
    assert min(found) > 1 / 3
    assert (await world.status(slow)).batch.standing.weight_ppm == 1_000_000


@pytest.mark.parametrize("options", [{"judge": None}, {"urgency": 0.5}], ids=str)
@simulated
async def test_work_without_a_weight_keeps_its_share(world, options):
    node = await one_node(world)
    batches = await cheap(world, node), await loop(world, node)
    other = await submit(world, node, "other", [call()] * 2_000, 0, **options)
    await asyncio.sleep(60)
    best, looping, rest = await shares((*batches, other), 60)
    assert rest == pytest.approx(1 / 3, abs=0.05)
    assert best > 3 * looping
    assert (await world.status(other)).batch.standing is None


@pytest.mark.parametrize(
    ("scope", "payer", "is_weighted"),
    [
        ("off", "default", False),
        ("account", "one account", True),
        ("account", "accounts", False),
        ("account", "grants", False),
        ("node", "accounts", True),
        ("node", "grants", True),
    ],
)
@simulated
async def test_setting_decides_which_batches_are_rivals(world, scope, payer, is_weighted):
    (node,) = await funded_cluster(world, "a", is_member=False, verdict_weights=scope)
    terms = [{}, {}]
    if payer == "grants":
        terms = [{"grant": await world.make_grant(node, "1 kJ")} for _ in range(2)]
    elif payer != "default":
        for name in "xy":
            await world.open_account(node, name, 1_000 * J)
        terms = [{"account": "x"}, {"account": "y" if payer == "accounts" else "x"}]
    small = [call(1)]
    batches = (
        await submit(world, node, "cheap", small * 2, 9, **terms[0]),
        await submit(world, node, "loop", small * 2_000, 0, **terms[1]),
    )
    await asyncio.sleep(40)
    best, _ = await shares(batches, 30)
    assert best == pytest.approx(0.88 if is_weighted else 0.5, abs=0.07)
    if is_weighted:
        leader = (await world.status(batches[1])).batch.standing.leader
        assert leader == ("cheap" if payer == "one account" else "")


@simulated
async def test_weights_keep_no_call_waiting_past_its_patience(world):
    node = await one_node(world)
    _, looping = await cheap(world, node), await loop(world, node, parallel=20)
    longest_ms = 0
    for _ in range(100):
        await asyncio.sleep(1)
        if wait := (await world.status(looping)).call_wait:
            longest_ms = max(longest_ms, wait.waited_ms)
    assert 15_000 < longest_ms < 25_000


@pytest.mark.parametrize("kind", ["command", "carried"])
@pytest.mark.parametrize("scope", ["off", "account"])
@simulated
async def test_client_with_a_short_unstated_timeout_gets_the_same_verdicts(world, scope, kind):
    nodes = await world.cluster("a", "b", verdict_weights=scope)
    if kind == "carried":
        await drain(nodes[0])
    await cheap(world, nodes[0], count=100, kind=kind)
    steps = [call(400, timeout_s=7)] * 4
    poor = await submit(world, nodes[0], "dear", steps, 1, count=20, kind=kind)
    progress = (await world.wait(poor)).batch
    scores = progress.scores
    assert (progress.succeeded, scores.unsolved.count, scores.extra_tries) == (2, 18, 0)
    attempts = [one for job in poor.members.values() for one in job.attempts]
    given_up = sum(one.has_timed_out for one in attempts)
    # Only jobs that are waiting when the first client gives up can lose their work.
    assert given_up == 0 if scope == "off" else 1 <= given_up <= 8


@pytest.mark.parametrize("names", ["a", "ab"])
@simulated
async def test_impatient_runaway_under_a_daily_limit_gets_its_verdict(world, names):
    home = await daily_rivals.open_lab(world, 1_000_000, names)
    if home.is_member:
        await drain(home)  # Every call is paid from another node.
    good = daily_rivals.script(daily_rivals.Outcome(True, 10_000))
    long = Script((daily_rivals.call(5_000)._replace(timeout_s=12),) * 24)
    tasks = {"good": [good] * 60, "long": [long] * 12}
    batches = await daily_rivals.submit_rivals(world, home, tasks, parallel=4)
    await asyncio.sleep(5)
    runaway = batches[1].members[1]
    while (await world.status(runaway)).reason != WAITING_AS_RUNAWAY:
        assert not runaway.attempts[0].has_timed_out
        await asyncio.sleep(1)
    await asyncio.sleep(14)
    assert runaway.attempts[0].has_timed_out
    await home.client.ask(requests.limit_account(daily_rivals.ACCOUNT, "10 USD/day"))
    assert await daily_rivals.solved(world, batches) == [60, 12]


@simulated
async def test_client_that_gives_up_on_the_late_reply_to_a_yielded_call_gets_its_verdict(world):
    home = await daily_rivals.open_lab(world, 1_000_000)
    good = daily_rivals.script(daily_rivals.Outcome(True, 10_000))
    # A runaway's call is sent after 20 s, so its reply comes half a second too late.
    long = Script((daily_rivals.call(5_000)._replace(timeout_s=20.5),) * 24)
    tasks = {"good": [good] * 60, "long": [long] * 12}
    batches = await daily_rivals.submit_rivals(world, home, tasks, parallel=4)
    await asyncio.sleep(5)
    runaway = batches[1].members[1]
    await world.until(lambda: runaway.attempts[0].has_timed_out)
    await home.client.ask(requests.limit_account(daily_rivals.ACCOUNT, "10 USD/day"))
    assert await daily_rivals.solved(world, batches) == [60, 12]


@pytest.mark.parametrize("status", [400, 503])
@simulated
async def test_earlier_model_error_does_not_hide_that_a_call_has_yielded(world, status):
    node = await one_node(world)
    await cheap(world, node, count=100)
    failing = call(answers=("rejected",), error_status=status, slots=0)
    failing = failing._replace(is_awaited=False, is_ignored=True)
    steps = [call(400), *[failing, Sleep(0.3), call(400, timeout_s=11)] * 3]
    poor = await submit(world, node, "dear", steps, 5, count=20)
    assert (await world.wait(poor)).batch.succeeded == 10
    assert any(one.has_timed_out for job in poor.members.values() for one in job.attempts)


@simulated
async def test_loop_that_goes_on_after_a_timeout_is_still_slowed(world):
    home = await daily_rivals.open_lab(world, 300_000)
    step = daily_rivals.call(180, 0.05)
    impatient = step._replace(timeout_s=8, is_awaited=False, is_ignored=True)
    good = daily_rivals.script(daily_rivals.Outcome(True, 3_600), 2)
    tasks = {"loop": [Script((impatient, step) * 1_000)] * 12, "cheap": [good] * 30}
    looping, best = await daily_rivals.submit_rivals(world, home, tasks, parallel=3)
    assert await daily_rivals.solved(world, [best]) == [30]
    assert looping.members[1].attempts[0].has_timed_out


@simulated
async def test_killing_a_job_whose_call_has_yielded_neither_repeats_it_nor_ends_the_waits(world):
    node = await one_node(world)
    best, looping = await cheap(world, node), await loop(world, node)
    await asyncio.sleep(60)
    for job in list(looping.members.values())[:3]:
        await world.kill(job)
    await asyncio.sleep(20)
    assert (await world.status(looping)).batch.failed == 3
    assert (await shares((best, looping), 30))[0] > 0.8


@simulated
async def test_time_limit_that_a_loser_would_meet_alone_is_met(world):
    node = await one_node(world)
    await cheap(world, node, count=150)
    poor = await dear(world, node, count=14, deadline="4 s")
    progress = (await world.wait(poor)).batch
    assert (progress.succeeded, progress.scores.unsolved.count) == (1, 13)
    assert all(len(job.attempts[0].calls) == 4 for job in poor.members.values())


@simulated
async def test_loop_that_reaches_its_time_limit_during_a_yielded_call_is_not_repeated(world):
    node = await one_node(world)
    await cheap(world, node)
    looping = await loop(world, node, count=12, deadline="2 s")
    assert (await world.wait(looping)).batch.failed == 12
    assert [len(job.attempts) for job in looping.members.values()] == [1] * 12


@pytest.mark.parametrize("harm", ["rent", "clock"])
@simulated
async def test_job_that_a_wait_could_harm_keeps_its_turns(world, harm):
    node = await one_node(world)
    best = await cheap(world, node)
    if harm == "rent":
        poor = await loop(world, node, funds="5 J")
    else:
        steps = [call(is_awaited=False, is_ignored=True), Compute(0.05), Sleep(0.3)] * 8
        poor = await submit(world, node, "busy", steps * 100, 0, deadline="1 h", parallel=1)
    await asyncio.sleep(50)
    assert (await world.status(poor)).batch.standing.weight_ppm == 62_500
    found = await shares((best, poor), 30)
    assert found[1] > (0.45 if harm == "rent" else 0.09)


@simulated
async def test_weights_survive_a_restart(world):
    node = await one_node(world)
    batches = await cheap(world, node), await dear(world, node)
    await asyncio.sleep(60)
    node.crash()
    await node.start()
    await asyncio.sleep(3)
    assert (await world.status(batches[1])).batch.standing.weight_ppm == 62_500


@simulated
async def test_node_weighs_the_batches_of_another_node(world):
    a, _ = await world.cluster("a", "b")
    await drain(a)
    batches = await cheap(world, a, kind="carried"), await dear(world, a, kind="carried")
    await asyncio.sleep(60)
    best, _ = await shares(batches, 30)
    running = Counter(
        job.batch.name
        for batch in batches
        for job in batch.members.values()
        if job.attempts and job.attempts[-1].is_running
    )
    assert best > 0.8
    assert running["dear"] <= 2
    listed = {one.name: one for one in await a.client.ask(requests.processes())}
    assert listed["dear"].batch.standing.leader == "cheap"
