"""Where and how often jobs run, through outages, drains, kills and pauses."""

import asyncio
from collections import Counter

from maxwell.client import requests
from maxwell.cluster import node_api_models
from support.simulation.machine.programs import Compute, Script, Sleep, Write
from support.simulation.outages import (
    NOTICE_S,
    OUTAGES,
    SILENCES,
    STOPS,
    await_down,
    come_back,
    draw_cluster,
    ending,
    expect,
    go_down,
    only_on,
    soon,
)
from support.simulation.steps import (
    IDLE,
    SHORT,
    SPIN,
    await_holder,
    drain,
    on_row,
    refused,
    running,
    settled,
    submit_as,
)
from support.simulation.stories import story
from support.simulation.tasks import STEPS, TaskBatch
from support.simulation.world import attempted

RESTARTING = ("lost", "on-failure", "always")
PORTABLE = ("carried", "module")
SUCCESS = ("finished", 0)


def _nodes(job):
    return "".join(attempt.node.name for attempt in job.attempts)


async def _start(home, runner, script=IDLE, **policies):
    """Starts a job on `runner` for each name and restart policy."""
    world, jobs = home.world, []
    async with only_on(runner):
        for name, restart in policies.items():
            kind = world.plan.choice(PORTABLE)
            jobs.append(await world.submit(home, name, script, kind=kind, restart=restart))
            await world.running(jobs[-1])
    await asyncio.sleep(world.plan.uniform(2.1, 4))  # Their rows now say that they have started.
    return jobs


@story
async def outage_applies_each_restart_policy(world):
    rng = world.plan
    runner, peer, *_ = nodes = await draw_cluster(world, 2, 2, 3)
    policies = {name: name for name in ("never", *RESTARTING)}
    never, *others = await _start(rng.choice(nodes), runner, **policies)
    kind = await go_down(runner)
    await soon(world, lambda: all(len(job.attempts) == 2 for job in others), 40)
    if kind not in ("stop", "crash_engine"):
        expect((await world.status(never, peer)).state, "unknown")
    await come_back(runner)
    # A replaced attempt stays paused until its node reads the job's row again.
    await soon(world, lambda: not any(job.attempts[0].is_running for job in others))
    for job in others:
        expect([attempt.is_running for attempt in job.attempts], [False, True])
        status = await world.status(job, rng.choice(nodes))
        expect((status.node, status.outcome, status.restarts), (_nodes(job)[1], None, 1))
    expect([attempt.is_running for attempt in never.attempts], [kind in SILENCES])
    expect((await world.status(never, peer)).outcome is None, kind in SILENCES)
    for job in world.jobs.values():
        if job.attempts[-1].is_running:
            await world.kill(job, rng.choice(nodes))
            expect((await ending(job, rng.choice(nodes)))[0], "killed")
    await settled(peer)


@story
async def short_outage_restarts_nothing(world):
    rng = world.plan
    nodes = await draw_cluster(world, 2, 3)
    script = Script((Sleep(rng.uniform(5, 16)),))
    policies = {name: name for name in ("never", "lost", "on-failure")}
    jobs = await _start(rng.choice(nodes), nodes[0], script, **policies)
    await go_down(nodes[0], (*SILENCES, "crash_api"))
    await asyncio.sleep(rng.uniform(2, 10))
    await come_back(nodes[0])
    for job in jobs:
        expect((await ending(job, rng.choice(nodes)), _nodes(job)), (SUCCESS, nodes[0].name))


@story
async def only_failures_use_up_retries(world):
    rng = world.plan
    home, runner, *_ = nodes = await draw_cluster(world, 2, 3)
    retries, jobs = rng.randint(1, 3), []
    async with only_on(runner):
        for failures in (retries, retries + 1):
            script = Script((Sleep(3),), (*[7] * failures, 0))
            terms = {"kind": rng.choice(PORTABLE), "restart": "on-failure", "retries": retries}
            jobs.append(await world.submit(home, f"fails{failures}", script, **terms))
            await world.running(jobs[-1])
    if rng.random() < 0.4:
        await drain(runner)
    else:
        await go_down(runner, STOPS)
        await come_back(runner)
    jobs.append(await world.submit(home, "once", Script(exit_codes=(7, 0)), restart="lost"))
    for job, codes in zip(jobs, ([7] * retries + [0], [7] * (retries + 1), [7]), strict=True):
        expect(await ending(job, rng.choice(nodes)), ("finished", codes[-1]))
        expect([one.exit_code for one in job.attempts if one.exit_code is not None], codes)


@story
async def drain_moves_only_restartable_jobs(world):
    rng = world.plan
    runner, peer, *_ = nodes = await draw_cluster(world, 2, 3)
    home, deadline_s = rng.choice(nodes), rng.choice((0, rng.randint(10, 14)))
    stays, moves = await _start(home, runner, stays="never", moves=rng.choice(RESTARTING))
    pinned = await world.submit(runner, "pinned", IDLE, kind="command", restart="lost")
    terms = {"deadline": f"{deadline_s}s"} if deadline_s else {}
    await rng.choice(nodes).client.ask(node_api_models.drain(runner.name, on=True, **terms))
    is_cancelled = deadline_s and rng.random() < 0.3
    if deadline_s:
        if rng.random() < 0.5:
            runner.crash_api()
        await asyncio.sleep(deadline_s - 2)
        expect(_nodes(moves), runner.name)
    state = "up" if is_cancelled else "draining"
    if is_cancelled:
        await drain(runner, on=False)
    else:
        assert (await world.wait(await world.submit(runner, "new", SHORT))).node != runner.name
    await asyncio.sleep(8)
    expect([one.is_running for one in moves.attempts], [True] if is_cancelled else [False, True])
    expect(_nodes(moves).count(runner.name), 1)
    expect([one.is_running for one in (*stays.attempts, *pinned.attempts)], [True, True])
    expect((await peer.client.nodes())[runner.name].state, state)
    await go_down(runner, STOPS[:3])
    await come_back(runner)
    expect((await peer.client.nodes())[runner.name].state, state)


@story
async def kill_and_pause_outlast_an_outage(world):
    rng = world.plan
    runner, peer, *_ = nodes = await draw_cluster(world, 2, 3)
    policies = {name: rng.choice(RESTARTING) for name in ("paused", "before", "during")}
    script = IDLE._replace(ignores_sigterm=True)
    paused, *killed = await _start(rng.choice(nodes), runner, script, **policies, never="never")
    await world.pause(paused, rng.choice(nodes))
    await world.kill(killed[0], rng.choice(nodes))
    await go_down(runner, ("crash", "lose_power", *SILENCES))
    await asyncio.gather(*(world.kill(job, peer) for job in killed[1:]))
    await asyncio.sleep(rng.choice((1, NOTICE_S)))
    await come_back(runner)
    await soon(world, lambda: running(world).keys() <= {"paused"})
    for job in killed:
        outcome, _ = await ending(job, rng.choice(nodes))
        assert outcome in ("killed", "lost"), outcome
        expect(_nodes(job), runner.name)
    assert (await world.status(paused, rng.choice(nodes))).paused_by_user
    await world.resume(paused, rng.choice(nodes))
    await soon(world, lambda: [*running(world)] == ["paused"])
    assert not (await world.status(paused, rng.choice(nodes))).paused


@story
async def queue_fills_exactly_the_free_capacity(world):
    rng = world.plan
    cells = rng.randint(2, 3)
    nodes = await draw_cluster(world, 2, cells=cells, budget="100 kJ")
    needs, each = rng.choice(
        [({}, cells), ({"cores": 2}, 1), ({"cores": "all"}, 1), ({"memory_max": "6 GiB"}, 1)]
    )
    terms = {"kind": "carried", "funds": "1 kJ", "count": 2 * each + 2, "parallel": 2 * each + 2}
    batch = await world.submit(nodes[0], "j", SPIN, **terms, **needs)
    for ended in range(2):
        await asyncio.sleep(3)
        # A job that did not fit may wait until its message is published again.
        await soon(world, lambda: len(running(world)) >= 2 * each, 12)
        expect(Counter(running(world).values()), {"a": each, "b": each})
        expect(len(batch.members), 2 * each + ended)
        await world.kill(batch if ended else rng.choice([*batch.members.values()]), nodes[1])
    await ending(batch)
    expect(running(world), {})


@story
async def queued_work_survives_its_home(world):
    rng = world.plan
    home, *peers = nodes = await draw_cluster(world, 2, 3)
    await drain(*nodes)
    count, script = rng.randint(2, 5), Script((Write("out{MAXWELL_INDEX}"),))
    if len(peers) == 1:
        script = SHORT  # Files would have no second node.
    batch = await world.submit(home, "many", script, kind="carried", count=count, parallel=2)
    single = await world.submit(home, "single", SHORT, kind=rng.choice(PORTABLE))
    await go_down(home, rng.choice((("stop",), (*OUTAGES, "destroy"))))
    await drain(*peers, on=False)
    heir = min(peers, key=lambda node: (node.name < home.name, node.name))
    await asyncio.wait_for(await_holder(heir, home=home.name), 45)
    if len(peers) == 1 and not home.is_destroyed:
        await come_back(home)
    elif len(peers) == 1:
        await heir.client.remove(home)
    for job in (single, batch):
        expect(await ending(job, rng.choice(peers)), SUCCESS)
    expect([len(job.attempts) for job in world.all_jobs()], [1] * (count + 1))


@story
async def name_belongs_to_one_job_at_a_time(world):
    rng = world.plan
    nodes = await draw_cluster(world, 2, 3)
    for number in range(3):
        script = Script((Sleep(2),), (number,))
        owner, rival = (
            world.define(rng.choice(nodes), key, script, kind=rng.choice((*PORTABLE, "command")))
            for key in (f"owner{number}", f"rival{number}")
        )
        await submit_as(owner, "job")
        with refused("MX2005"):
            await submit_as(rival, "job")
        for node in nodes:
            expect((await node.client.ask(requests.wait("job"))).exit_code, number)
            log = await node.client.get("/v1/processes/job/logs?text=1")
            expect(log, owner.attempts[0].output)
        expect((len(owner.attempts), rival.attempts), (1, []))
        await asyncio.sleep(2)


@story
async def escalation_repeats_an_interrupted_step(world):
    rng = world.plan
    home, runner = await draw_cluster(world, 2)
    scripts = {index: Script((Sleep(9), Write(f"t{index}"))) for index in (1, 2)}
    command = ["simulated-program", "eval", "{model}"]
    terms = {"parallel": 2, "escalate": f"model={','.join(STEPS)}", "command": command}
    kind = rng.choice(("carried", "command"))
    batch = world.jobs["eval"] = TaskBatch(scripts, home, home, kind, terms)
    runner = home if kind == "command" else rng.choice((home, runner))
    await drain(*(node for node in world.survivors if node is not runner))
    await world.send(batch)
    for kinds in rng.sample((STOPS[:1], STOPS[1:]), 2):
        await soon(world, lambda: len(running(world)) == 2)
        await asyncio.sleep(rng.uniform(0.5, 2))
        await go_down(runner, kinds)
        await runner.start()
    await come_back(runner)
    expect(await ending(batch), SUCCESS)
    expect({job.step for job in batch.members.values()}, {STEPS[0]})
    expect(sum(one.exit_code == 0 for job in world.all_jobs() for one in job.attempts), 2)


@story
async def job_survives_two_outages_with_growing_tokens(world):
    rng = world.plan
    home, *others = nodes = await draw_cluster(world, 3)
    script = Script((Write("out{MAXWELL_FENCE}"), Sleep(6)))
    await drain(home)
    job = await world.submit(home, "j", script, kind="carried", restart=rng.choice(RESTARTING[:2]))
    for count in (1, 2):
        node = (await world.running(job, count)).node
        await asyncio.sleep(rng.uniform(0.5, 2))
        await go_down(node, ("crash", "lose_power", *SILENCES))
    await await_down(node, home)
    await drain(home, on=False)
    await world.running(job, 3)
    await asyncio.gather(*map(come_back, others))
    for node in nodes:
        expect(await ending(job, node), SUCCESS)
        expect((await world.status(job, node)).node, home.name)
    expect([[*one.files] for one in job.attempts], [["out1"], ["out2"], ["out3"]])
    expect([path.name for path in world.root.glob("work/*")], ["out3"])


@story
async def job_pauses_without_a_lease_and_then_continues(world):
    rng, nats = world.plan, world.nats
    runner, _ = nodes = rng.sample(await world.cluster("a", "b", cells=1), 2)
    is_local = rng.random() < 0.4
    script = Script((Sleep(10), Compute(16)))
    terms = rng.choice(({"kind": "carried"}, {"kind": "module", "funds": "100 J"}))
    terms["restart"] = "never" if is_local else "lost"
    async with only_on(runner):
        await world.running(job := await world.submit(rng.choice(nodes), "j", script, **terms))
    await asyncio.sleep(rng.uniform(1, 3))
    for node in nodes:
        node.has_had_faults = True
    if is_local:
        nats.partition(runner.name)
    else:
        rng.choice((nats.stop, lambda: nats.stall_jetstream(True)))()
    await asyncio.sleep(20.2)
    cpu_ns = job.attempts[0].cpu_ns
    await asyncio.sleep(rng.uniform(5, 15))
    expect((job.attempts[0].cpu_ns, await runner.client.has_lease()), (cpu_ns, False))
    nats.clear_faults()
    await asyncio.gather(*map(come_back, nodes))
    expect((await ending(job), _nodes(job)), (SUCCESS, runner.name))


@story
async def interrupted_submission_runs_once(world):
    rng = world.plan
    home, _ = nodes = await draw_cluster(world, 2)
    await drain(rng.choice(nodes))
    for state in rng.sample(("reserved", "running", "ended"), 3):
        job = world.define(home, state, Script((Sleep(2), Write(state))), kind="carried")
        fault = on_row(
            world, lambda row, s=state: row.name == row.state == s, rng.choice(nodes).crash_api
        )
        if not await attempted(world.send(job)):
            await soon(world, lambda job=job: attempted(world.send(job)))
        await asyncio.wait_for(fault, NOTICE_S)
        await asyncio.gather(*map(come_back, nodes))
        expect(await ending(job, rng.choice(nodes)), SUCCESS)
        written = [path.read_text() for path in world.root.glob(f"work/{state}*")]
        expect(written, [f"{attempt}\n" for attempt in job.attempts])


@story
async def retries_change_nodes_and_restarts_back_off(world):
    rng = world.plan
    nodes = await draw_cluster(world, 2, 3)
    script = Script(exit_codes=(*[1] * len(nodes), 0))
    terms = rng.choice(({}, {"count": 1, "parallel": 1}))
    expect(
        await ending(await world.submit(nodes[0], "j", script, restart="on-failure", **terms)),
        SUCCESS,
    )
    (visited,) = map(_nodes, world.all_jobs())
    expect((len({*visited[:-1]}), visited[-1]), (len(nodes), visited[0]))
    script = Script((Sleep(0.1),), (rng.randrange(2),))
    service = await world.submit(nodes[0], "service", script, kind="carried", restart="always")
    await asyncio.sleep(12)
    assert 3 < len(service.attempts) <= 10, _nodes(service)


@story
async def full_node_steps_aside_and_returns(world):
    rng = world.plan
    full, home, *_ = await draw_cluster(world, 2, 3)
    (stays,) = await _start(home, full, stays=rng.choice(("never", *RESTARTING)))

    async def has_state(state):
        return (await home.client.nodes())[full.name].state == state

    full.disk.is_on_reserve = full.has_had_faults = True
    await soon(world, lambda: has_state("draining"))
    batch = await world.submit(home, "many", SHORT, count=3, parallel=3)
    expect(await ending(batch), SUCCESS)
    assert full.name not in map(_nodes, batch.members.values())
    await asyncio.sleep(rng.choice((1, 15)))
    full.clear_faults()
    await soon(world, lambda: has_state("up"), 35)
    expect([attempt.is_running for attempt in stays.attempts], [True])
    await asyncio.wait_for(_start(home, full, later="never"), NOTICE_S)
