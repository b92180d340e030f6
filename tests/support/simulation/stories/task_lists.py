"""Each task runs exactly as often as its results, its retries and its nodes require."""

import asyncio
import errno
from unittest.mock import patch

from maxwell.cluster.jobs.result_store import ResultStore
from support.simulation.machine.programs import Script, Sleep, Write
from support.simulation.money import (
    ABSENCES,
    ESCALATE,
    JUDGE,
    LAB_CREDITS,
    check_all,
    come_back,
    dollars,
    expect,
    job_bill,
    lab_cluster,
    leave,
    priced_call,
    restart,
    run_only_on,
    runs,
    start_retry,
    task_list,
)
from support.simulation.reports import check_tasks
from support.simulation.steps import (
    IDLE,
    await_holder,
    drain,
    open_unaudited,
    refused,
    reserved,
    retire,
    running,
    settled,
    status_when,
    total_given,
)
from support.simulation.stories import story
from support.simulation.tasks import TaskJob
from support.simulation.world import J

MODES = ({}, JUDGE, ESCALATE, ESCALATE | JUDGE)


def _task(*steps):
    """Returns a script that writes a file, and so needs two nodes to succeed."""
    return Script((*steps, Write("{MAXWELL_TASK_ID}")))


@story
async def retry_leaves_out_tasks_on_a_silent_node(world):
    rng = world.plan
    a, *_, silent = nodes = await lab_cluster(world, rng.choice(("ab", "ab", "abc")))
    call, mode, count = priced_call(rng)[0], rng.choice(({}, JUDGE)), rng.randint(1, 2)
    limits = {"spend_max": dollars(call.bound.cost_microusd)}
    scripts = [*[_task(call, Sleep(6))] * count, Script((call, call))]
    batch = task_list(a, scripts, **mode, **limits)
    await run_only_on(silent)
    await world.send(batch)
    await world.until(lambda: all(runs(batch)))
    await asyncio.sleep(3)
    await leave(silent, how := rng.choice(("pause", "partition", "crash", "destroy")))
    await drain(via := nodes[-2], on=False)
    expect((await world.wait(batch)).batch.silent_nodes, (silent.name,))
    if via is not a:
        await retire(a, via)
        await await_holder(via)
    elif rng.random() < 0.4:
        await restart(a)
    await start_retry(batch, via, spend_max="1 USD")
    expect((await world.wait(batch, via)).batch.succeeded, 1)
    expect(runs(batch), [1] * count + [2])
    with refused("MX2031"):
        await start_retry(batch, via)
    await come_back(a)
    await come_back(silent)
    await status_when(batch, lambda status: not status.batch.silent_nodes, via)
    if is_lost := how in ("crash", "destroy"):
        await start_retry(batch, via)
    expect((await world.wait(batch, via)).exit_code, 0)
    expect(runs(batch), [1 + is_lost] * count + [2])
    await check_all(world)


@story
async def retry_leaves_out_a_task_whose_only_files_await_their_directory(world):
    rng = world.plan
    a, b = await lab_cluster(world, "ab")
    call, terms = priced_call(rng)[0], {"parallel": 1, "failures_max": 1, **rng.choice(MODES)}
    batch = task_list(a, [Script((call,))] * 2, origin=b, **terms)
    batch.failing = {1: _task(call, Sleep(4))._replace(exit_codes=(1,))}
    await drain(b)
    await world.send(batch, b)
    await asyncio.sleep(3)
    await leave(b, rng.choice(ABSENCES))
    with patch.object(ResultStore, "put", side_effect=OSError(errno.EIO, "I/O error")):
        expect((await world.wait(batch)).batch.failed, 1)
    await start_retry(batch, a)
    expect(((await world.wait(batch)).batch.succeeded, runs(batch)), (1, [1, 1]))
    await come_back(b)
    await start_retry(batch, a)
    expect(((await world.wait(batch)).exit_code, runs(batch)), (0, [2, 1]))
    await check_all(world)


@story
async def tasks_run_once_while_their_batch_moves(world):
    rng = world.plan
    a, b = await lab_cluster(world, "ab")
    call, price, _ = priced_call(rng)
    count, mode = rng.randint(4, 7), rng.choice(MODES)
    scripts = [Script((call, Sleep(rng.uniform(0.5, 2)))) for _ in range(count)]
    batch = task_list(a, scripts, origin=rng.choice((a, b)), parallel=rng.randint(1, 3), **mode)
    wrong = sorted(rng.sample(range(1, count + 1), 2))
    batch.failing = dict.fromkeys(wrong, Script((call,), (1,)))
    await drain(a)
    await world.send(batch, batch.origin)
    started = rng.randint(1, count)
    await world.until(lambda: len(batch.members) >= started)
    await asyncio.sleep(rng.uniform(0, 3))
    await leave(a, rng.choice((*ABSENCES, "destroy")))
    if a.is_destroyed or rng.random() < 0.7:
        await await_holder(b)
    if is_early := a.is_destroyed or rng.random() < 0.5:
        await asyncio.sleep(rng.uniform(0, 3))
        await come_back(a)
    status = await world.wait(batch, b)
    if "escalate" in mode:
        steps = [(one.solved, one.unsolved, one.cost_microusd) for one in status.batch.steps]
        expect(steps, [(count - 2, 2, count * price), (2, 0, 2 * price)])
    else:
        expect(sorted(status.batch.failed_indexes), wrong)
        await start_retry(batch, b)
        await asyncio.sleep(rng.choice((0, 5)))
    if not is_early:
        await come_back(a)
    expect((await world.wait(batch, b)).batch.succeeded, count)
    expect(runs(batch), [1 + (index in wrong) for index in batch.scripts])
    expect([task.result.attempts for task in await b.client.tasks("eval")], runs(batch))
    await check_all(world)


@story
async def failures_in_a_row_stop_a_batch(world):
    rng = world.plan
    a, b = await lab_cluster(world, "ab")
    call, limit, rest = priced_call(rng)[0], rng.randint(2, 3), rng.randint(1, 2)
    fails = [True] * (limit - 1) + [False] + [True] * limit + [False] * rest
    batch = task_list(a, [Script((call,))] * len(fails), parallel=1, failures_max=limit)
    failure = Script((call, Sleep(1)), (1,))
    batch.failing = {index: failure for index, is_bad in enumerate(fails, 1) if is_bad}
    await drain(a)
    await world.send(batch)
    await world.until(lambda: len(batch.members) == limit + 2)
    await (restart(a) if rng.random() < 0.5 else retire(a, b))
    status = await world.wait(batch, b)
    expect(
        (status.cause, status.batch.succeeded, status.batch.cancelled), ("failures_max", 1, rest)
    )
    await come_back(a)
    await start_retry(batch, rng.choice((a, b)))
    expect((await world.wait(batch)).exit_code, 0)
    expect(runs(batch), [1 + is_bad for is_bad in fails])
    await check_all(world)


@story
async def bad_node_uses_up_no_tasks(world):
    rng = world.plan
    a, _ = nodes = await lab_cluster(world, "ab")
    mode = rng.choice(({}, {"failures_max": 2}, ESCALATE))
    batch = task_list(a, [_task(Sleep(12))] * rng.randint(9, 11), parallel=5, **mode)
    batch.bad_node, good = rng.sample(nodes, 2)
    status = await check_tasks(world, await world.send(batch), good)
    expect((status.batch.cancelled, [*status.batch.avoided_nodes]), (0, [batch.bad_node.name]))
    if mode is ESCALATE:
        expect([step.solved for step in status.batch.steps], [len(batch.scripts), 0])
    else:
        if rng.random() < 0.5:
            await restart(a)
        await start_retry(batch, rng.choice(nodes))
    expect((await world.wait(batch)).exit_code, 0)
    await check_all(world)


@story
async def rejected_key_ends_a_batch_only_if_no_node_works(world):
    rng = world.plan
    a, _ = nodes = await lab_cluster(world, "ab")
    bad, after, call = (
        rng.sample(nodes, rng.randint(1, 2)),
        rng.choice((0, 4)),
        priced_call(rng, 1)[0],
    )

    def script_on(job, node):
        is_rejected = node in bad and job.index > after
        return (
            Script((call._replace(answers=("rejected",), blocker="key"),))
            if is_rejected
            else job.script
        )

    batch = task_list(a, [Script((call,))] * 16, parallel=4)
    with patch.object(TaskJob, "script_on", script_on):
        status = await world.wait(await world.send(batch))
    if len(bad) == 1:
        expect((status.batch.cancelled, [*status.batch.avoided_nodes]), (0, [bad[0].name]))
    else:
        expect(status.cause, "provider_key")
    assert status.batch.failed <= 8
    expect((await job_bill(batch, a))[1], status.batch.succeeded * call.price.cost_microusd)


@story
async def killed_batch_stays_killed(world):
    rng = world.plan
    a, b = nodes = await lab_cluster(world, "ab")
    parallel, rest = rng.randint(2, 4), rng.randint(1, 30)
    terms = {"account": "lab", "funds": "5 J", "restart": rng.choice(("never", "lost"))}
    batch = await world.submit(a, "j", IDLE, count=parallel + rest, parallel=parallel, **terms)
    await asyncio.sleep(3)
    expect(len(running(world)), parallel)
    away, via = rng.sample(nodes, 2)
    if is_killed_first := rng.random() < 0.4:
        await world.kill(batch, rng.choice(nodes))
    await leave(away, rng.choice(ABSENCES))
    await (await_holder(b) if away is a else asyncio.sleep(rng.choice((1, 30))))
    if not is_killed_first:
        await world.kill(batch, via)
    expect((await world.wait(batch, via)).outcome, "killed")
    await come_back(away)
    await asyncio.sleep(8)
    expect(((await world.wait(batch, away)).outcome, running(world)), ("killed", {}))
    await settled(a)
    expect(await total_given(a, "lab"), LAB_CREDITS)
    await check_all(world)


@story
async def total_spans_retries(world):
    rng = world.plan
    a, b = await lab_cluster(world, "ab")
    call, price, bound = priced_call(rng)
    covered = rng.randint(2, 3)
    limit = dollars((covered - 1) * price + bound)
    batch = task_list(
        a, [Script((call,))] * 8, parallel=1, total_spend_max=limit, **rng.choice(MODES)
    )
    await world.send(batch)
    for is_last in (False, True):
        status = await world.wait(batch, b)
        expect(
            (status.cause, status.batch.succeeded, sum(runs(batch))),
            ("spend_max", covered, covered),
        )
        if is_last:
            await come_back(a)
        elif rng.random() < 0.5:
            await restart(a)
        else:
            await retire(a, b)
            await await_holder(b)
        with refused("MX1006"):
            await start_retry(batch, b)
        covered = 8 if is_last else covered + rng.randint(1, 3)
        await start_retry(batch, b, total_spend_max=dollars((covered - 1) * price + bound))
    expect(((await world.wait(batch)).exit_code, runs(batch)), (0, [1] * 8))
    await check_all(world)


@story
async def batches_share_the_queue_and_scarce_funds(world):
    rng = world.plan
    a, _ = nodes = await lab_cluster(world, "ab")
    await open_unaudited(a, "poor", "15 J")
    count, script = rng.randint(3, 5), Script((Sleep(0.5),))
    terms = {"restart": rng.choice(("never", "lost")), "funds": "10 J"}
    await drain(*nodes)
    large = await world.submit(a, "large", script, count=10_000, parallel=2, account="lab", **terms)
    small = await world.submit(
        a, "small", script, count=count, parallel=count, account="poor", **terms
    )
    await drain(*rng.sample(nodes, rng.randint(1, 2)), on=False)
    expect((await asyncio.wait_for(world.wait(small), 30)).batch.succeeded, count)
    await world.kill(large)
    await world.wait(large)
    await asyncio.sleep(3)
    expect((await reserved(a), await total_given(a, "poor")), (0, 15 * J))
    await check_all(world)
