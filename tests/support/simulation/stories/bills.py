"""Bills and dollar limits are exact, wherever a job runs and whichever node fails."""

import asyncio

from maxwell.client import requests
from support.simulation.audit import DAY_S
from support.simulation.charges import LEASE_FACTOR
from support.simulation.machine.programs import Compute, Script, Sleep
from support.simulation.money import (
    ABSENCES,
    LAB_CREDITS,
    check_all,
    come_back,
    dollars,
    expect,
    expect_free,
    expect_room,
    invoice,
    job_bill,
    lab_bill,
    lab_cluster,
    leave,
    limit_lab,
    priced_call,
    restart,
    run_only_on,
    start_retry,
    task_list,
)
from support.simulation.recovery import close_books
from support.simulation.steps import (
    await_holder,
    balance,
    drain,
    drained,
    funded_cluster,
    open_unaudited,
    refused,
    reserved,
    retire,
    settled,
    status_when,
    total_given,
)
from support.simulation.stories import story
from support.simulation.world import MIDDAY_S, J

LIMIT_MICROUSD = 10_000_000
AGENT = {"kind": "carried", "account": "lab", "funds": "10 J"}


async def _calls_in_flight(world, runner, **terms):
    """Returns work in its last calls, and its bills if its node is lost, reboots or stays."""
    rng, a = world.plan, world.nodes["a"]
    call, price, bound = priced_call(rng)
    count, done = rng.randint(1, 3), rng.randint(0, 2)
    script = Script((*[call] * done, call._replace(duration_s=8), Sleep(rng.choice((0, 0, 22)))))
    await limit_lab(a, LIMIT_MICROUSD)
    await run_only_on(runner)
    if count == 1:
        job = await world.submit(a, "agent", script, **AGENT, **terms)
    else:
        job = await world.send(task_list(a, [script] * count, **terms))
    calls = count * (done + 1)
    await world.until(lambda: invoice(world) == calls * price)
    await asyncio.sleep(rng.uniform(4.5, 6))  # The node has reported on them.
    lease = bound + LEASE_FACTOR * done * price * (runner is not a)
    lost, cut = ((calls, count * (done * price + held), count * held) for held in (lease, bound))
    return job, lost, cut, (calls, calls * price, 0)


@story
async def silent_calls_are_unconfirmed_until_their_node_returns(world):
    rng = world.plan
    is_overnight = rng.random() < 0.25
    world.unix_s = MIDDAY_S + (DAY_S // 2 - 36) * is_overnight
    a, b = await lab_cluster(world, "ab")
    job, written_off, cut, true = await _calls_in_flight(world, b)
    await leave(b, how := rng.choice(("partition", "partition", "pause", "crash", "destroy")))
    if rng.random() < 0.3 and not is_overnight:
        await restart(a)
    await asyncio.sleep(32)
    if rng.random() < 0.4:
        await restart(a)
    expect(await lab_bill(a), written_off)
    if job.is_batch:
        expect(await job_bill(job, a), written_off)
    elif rng.random() < 0.5:
        await world.kill(job)
    await come_back(b)
    await settled(a)
    await asyncio.sleep(3)
    final = {"crash": cut, "destroy": written_off}.get(how, true)
    expect((await lab_bill(a), await job_bill(job, a)), (final, final))
    await drain(a, on=False)
    today = final[1]
    if is_overnight:  # A late bill counts on the day of its arrival.
        today = 0 if b.is_destroyed else today - (written_off[1] - written_off[2])
    await expect_room(a, LIMIT_MICROUSD - today, account="lab")
    await expect_free(a, "lab")
    await close_books(world)


@story
async def bill_is_corrected_across_a_takeover(world):
    """The job's node and its home are both away, and return in either order."""
    rng = world.plan
    a, b, c = await lab_cluster(world, "abc")
    job, written_off, _, true = await _calls_in_flight(world, c)
    await leave(c, "partition")
    await asyncio.sleep(rng.choice((0, 19)))
    await leave(a, rng.choice(ABSENCES))
    if rng.random() < 0.5:
        await asyncio.sleep(6)
        await leave(c, "crash")  # Only its final bill can correct the calls now.
    await await_holder(b)
    await asyncio.sleep(19)
    expect(await lab_bill(b), written_off)
    for node in rng.sample((a, c), 2):
        await come_back(node)
        await asyncio.sleep(3)
    await settled(a)
    await asyncio.sleep(3)
    expect((await lab_bill(b), await job_bill(job, b)), (true, true))
    await drain(a, on=False)
    await expect_room(a, LIMIT_MICROUSD - true[1], account="lab")
    await expect_free(a, "lab")
    await close_books(world)


@story
async def restarted_job_is_billed_for_both_attempts(world):
    rng = world.plan
    lost, other = rng.sample(await lab_cluster(world, "ab"), 2)
    job, written_off, cut, true = await _calls_in_flight(world, lost, restart="lost")
    await drain(other, on=False)
    await leave(lost, how := rng.choice(("partition", "pause", "crash", "destroy")))
    expect((await world.wait(job, other)).exit_code, 0)

    async def check(first):
        await asyncio.sleep(6)
        both = tuple(map(sum, zip(first, true, strict=True)))
        expect(await job_bill(job, other), both)
        expect(await lab_bill(other), both)
        expect((await other.client.accounts())["lab"].spent_today_microusd, both[1])

    await check(written_off)
    await come_back(lost)
    await check({"crash": cut, "destroy": written_off}.get(how, true))
    await check_all(world)


@story
async def calls_in_flight_count_against_a_shared_limit(world):
    """More jobs call at once than the limit covers, and the home may forget what they hold."""
    rng = world.plan
    a, b = await lab_cluster(world, "ab")
    event = rng.choice(("", "", "restart", "takeover"))
    call, price, bound = priced_call(rng, {"": 2, "restart": 8, "takeover": 12}[event])
    fitting = rng.randint(2, 3)
    limit = (fitting - 1) * price + bound + rng.choice((0, price - 1))
    terms = rng.choice(({}, {"total_spend_max": dollars(limit)}))
    if not terms:
        await limit_lab(a, limit)
    await run_only_on(*((b,) if event else rng.choice(((b,), (a, b)))))
    scripts = [Script((Sleep(rng.uniform(1, 2)), *[call] * 4)) for _ in range(4)]
    batch = await world.send(task_list(a, scripts, **terms))
    await world.until(lambda: invoice(world))
    await asyncio.sleep(rng.choice((0, 1.5)))
    if event == "restart":
        await restart(a)
    elif event:
        await retire(a, b)
        await await_holder(b)
    await world.wait(batch, b)
    expect(await job_bill(batch, b), (fitting, fitting * price, 0))
    await come_back(a)
    await check_all(world)


@story
async def total_is_spent_once_by_home_and_adopter(world):
    rng = world.plan
    a, b = await lab_cluster(world, "ab")
    call, price, bound = priced_call(rng, 1)
    fitting = rng.randint(26, 32)
    limit = (fitting - 1) * price + bound + rng.choice((0, price - 1))
    await drain(a)
    is_raised = rng.random() < 0.4
    scripts = [Script((call, Sleep(1)) * fitting)] * 2
    first = dollars(limit // 2 if is_raised else limit)
    batch = await world.send(task_list(a, scripts, total_spend_max=first))

    async def spend():
        goal = invoice(world) + rng.randint(3, 5) * price
        await world.until(lambda: invoice(world) >= goal)
        await asyncio.sleep(rng.uniform(0, 2))

    await spend()
    if is_raised:
        batch.options["total_spend_max"] = dollars(limit)
        await rng.choice((a, b)).client.ask(requests.fund("eval", None, spend_max=dollars(limit)))
    await leave(a, rng.choice((*ABSENCES, "destroy")))
    # An earlier probe could wait 30 s for the lost node, while the tasks use up the adopter's part.
    await world.next_note("b api: .*took over the accounts of node a", timeout_s=120)
    await await_holder(b)
    await spend()
    await come_back(a)
    await world.wait(batch, b)
    expect(await job_bill(batch, b), (fitting, fitting * price, 0))
    with refused("MX1006"):
        await start_retry(batch, b)
    await check_all(world)


@story
async def own_limit_spans_the_attempts_of_a_job(world):
    rng = world.plan
    a, _ = nodes = await lab_cluster(world, "ab")
    first, other = rng.sample(nodes, 2)
    call, price, bound = priced_call(rng)
    before, after = rng.randint(3, 5), rng.randint(1, 2)
    limit = (before + after - 1) * price + bound + rng.choice((0, price - 1))
    how = rng.choice(("fail", "drain", "stop", "crash", "destroy"))
    terms = {"restart": "on-failure", "retries": 1} if how == "fail" else {"restart": "lost"}
    script = Script((*[call] * before, Sleep(10)), (1,))
    async with drained(other):
        job = await world.submit(a, "agent", script, spend_max=dollars(limit), **AGENT, **terms)
        await world.until(lambda: invoice(world) == before * price)
    await asyncio.sleep(7)
    if how != "fail":
        await (drain(first) if how == "drain" else leave(first, how))
    await world.wait(job, other)
    expect(await job_bill(job, other), (before + after, (before + after) * price, 0))
    await come_back(first)
    await check_all(world)


@story
async def remote_energy_is_reserved_and_billed_once(world):
    rng = world.plan
    a, b = await lab_cluster(world, "ab")
    await drain(a)
    funds, gift, policy = rng.randint(6, 20), rng.choice((0, 7)), rng.choice(("never", "lost"))
    script = Script((Sleep(4), Compute(0.75 * (funds + gift) / 5)))
    terms = {"kind": rng.choice(("module", "carried")), "account": "lab", "restart": policy}
    job = await world.submit(a, "job", script, funds=f"{funds} J", **terms)
    attempt = await world.running(job)
    await asyncio.sleep(2)
    if gift:
        await rng.choice((a, b)).client.ask(requests.fund("job", f"{gift} J"))
    expect(await reserved(a), (funds * (1 + (policy == "lost")) + gift) * J)
    event = rng.choice(("", "lost reply", "home", "home", "both", "takeover"))
    if event == "lost reply":
        world.nats.delay("b", inbound_s=8)
        await world.until(lambda: not attempt.is_running)
        world.nats.delay("b")
    elif event:
        await leave(a, rng.choice(ABSENCES))
    expect((await world.wait(job, b)).exit_code, 0)
    await asyncio.sleep(2)
    if event == "both":
        await leave(b, rng.choice(("stop", "crash")))
    elif event == "takeover":
        await await_holder(b)
        await asyncio.wait_for(settled(b), 10)
    await come_back(a)
    await asyncio.wait_for(settled(a), 15)  # A later sweep would hide a leak.
    await come_back(b)
    expect(await balance(a, "lab"), LAB_CREDITS - attempt.slot.burned - attempt.slot.rent)
    expect(await total_given(b, "lab"), LAB_CREDITS)
    await check_all(world)


@story
async def remote_job_spends_its_whole_account_and_no_more(world):
    rng = world.plan
    a, b = await funded_cluster(world, "ab")
    joules, is_calling = rng.randint(6, 12), rng.random() < 0.5
    await open_unaudited(a, "lab", f"{joules} J")
    await drain(a)
    call, price, _ = priced_call(rng)
    if is_calling:
        terms = AGENT | {"funds": "0.25 J", "count": 3, "parallel": 3}
        await world.wait(await world.submit(a, "job", Script((Sleep(1), *[call] * 12)), **terms))
        expect(invoice(world), (joules - 2) * price)
    else:
        terms = AGENT | {"funds": "2 J", "top_up": True, "on_broke": "pause"}
        job = await world.submit(a, "job", Script((Compute((joules + 3) / 5),)), **terms)
        await asyncio.sleep(10)
        status = await world.status(job)
        assert status.paused
        assert (joules - 2) * J <= status.paid_credits <= joules * J
        await rng.choice((a, b)).client.ask(requests.fund_account("lab", "20 J"))
        joules += 20
        expect((await status_when(job, lambda status: status.outcome)).exit_code, 0)
    await asyncio.wait_for(settled(a), 10)
    expect(await total_given(b, "lab"), joules * J)
    await expect_free(a, "lab")
    await check_all(world)
