"""A node that is broken or lost uses up neither a batch's tasks nor their escalation steps."""

import asyncio

import pytest

from maxwell.client import cluster_nodes, requests
from maxwell.records.model_bill import total
from support.simulation.jobs import Job
from support.simulation.machine.programs import Attempt, Script, Sleep, Write
from support.simulation.one_bill import assert_one_bill
from support.simulation.scenario import simulated
from support.simulation.steps import await_holder, drain, funded_cluster, join, running, stored_rows
from support.simulation.task_batches import CALL, FAIL, define, results, retry

SLOW = Script((Sleep(12),))
WRITING = Script((Sleep(12), Write("out{MAXWELL_INDEX}{MAXWELL_TASK_M}")))


@pytest.fixture
def broken(monkeypatch):
    """The nodes on which programs fail at once. They also fail if their last argument says so."""
    nodes, run = set(), Attempt.run

    def run_or_fail(self, *args):
        used_ns = run(self, *args)
        if self.exit_code == 0 and self.supervisor.argv[-1] == "wrong":
            self.exit_code = 1
        return used_ns

    def start(self, job, node, start=Attempt.__init__):
        job.script = FAIL if node.name in nodes else job.batch.script
        start(self, job, node)

    monkeypatch.setattr(Attempt, "run", run_or_fail)
    monkeypatch.setattr(Attempt, "__init__", start)
    return nodes


async def escalate(world, home, count, script=WRITING):
    """Submits tasks that the second step solves. The audit sees each attempt as another job."""
    terms = {"command": ["simulated-program", "j", "{m}"], "escalate": "m=wrong,right"}
    batch = define(world, home, script, count, parallel=6, **terms)
    member = batch.member

    def fresh_member(index):
        if (earlier := batch.members.pop(index, None)) is not None:
            earlier.name += " before another attempt"
            batch.members[earlier] = earlier
        return member(index)

    batch.member = fresh_member
    return await world.send(batch)


async def answers(batch, via):
    return [
        [(one.step, one.verdict) for one in result.history if one.verdict != "interrupted"]
        for result in await results(batch, via)
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "bad",
    ["c", "ab"],
)
@simulated
async def test_broken_node_is_avoided_before_the_first_success_and_by_a_retry(world, broken, bad):
    a, b, _ = await funded_cluster(world, "abc")
    broken.update(bad)
    batch = await world.send(define(world, a, SLOW, 30, parallel=30, failures_max=2))
    progress = (await world.wait(batch, b)).batch
    assert (progress.cancelled, set(progress.avoided_nodes)) == (0, broken)
    assert progress.failed <= 6 * len(bad)
    assert f"failed on node {bad[0]}" in await b.client.ask(requests.why("j"))
    assert (await retry(batch, b)).exit_code == 0
    for result in await results(batch, b):
        assert all((one.node in broken) == (one.verdict != "solved") for one in result.history)


@pytest.mark.slow
@pytest.mark.parametrize("terms", [{}, {"failures_max": 3}])
@simulated
async def test_batch_that_fails_everywhere_ends(world, broken, terms):
    a, _ = await funded_cluster(world, "ab")
    broken.update("ab")
    status = await world.wait(await world.send(define(world, a, SLOW, 20, parallel=4, **terms)))
    assert (bool(status.batch.cancelled), status.batch.avoided_nodes) == (bool(terms), {})


@pytest.mark.slow
@simulated
async def test_avoided_node_is_used_once_no_other_is_left(world, broken):
    a, _ = await funded_cluster(world, "ab")
    broken.add("b")
    batch = await world.send(define(world, a, SLOW, 12, parallel=4))
    await world.until(lambda: sum(job.script is FAIL for job in batch.members.values()) >= 3)
    await drain(a)
    assert list((await world.wait(batch)).batch.avoided_nodes) == ["b"]


@pytest.mark.slow
@simulated
async def test_broken_node_takes_no_step_from_a_task(world, broken):
    a, b = await funded_cluster(world, "ab")
    broken.add("b")
    batch = await escalate(world, a, 6)
    assert list((await world.wait(batch)).batch.avoided_nodes) == ["b"]
    assert await answers(batch, b) == [[(0, "unsolved"), (1, "solved")]] * 6


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["a", "c"])
@simulated
async def test_escalation_survives_the_loss_of_a_node(world, broken, lost):
    a, b, _ = await funded_cluster(world, "abc")
    batch = await escalate(world, a, 11)
    await world.until(lambda: "j-11" in running(world))
    world.nodes[lost].crash()
    if lost == "a":
        await await_holder(b)
    assert (await world.wait(batch, b)).batch.failures == {}
    assert await answers(batch, b) == [[(0, "unsolved"), (1, "solved")]] * 11
    await join(world.nodes[lost])
    await world.until(lambda: not any(row.lives for row in stored_rows(world).values()))


@pytest.mark.parametrize("other", [FAIL, Script((CALL,))])
@simulated
async def test_failure_suggests_a_bypass_only_if_no_job_reaches_the_gateway(world, other):
    (a,) = await funded_cluster(world, "a")
    batch = define(world, a, FAIL, 2, spend_max="1 USD")
    batch.scripts = {2: other}
    status = await world.wait(await world.send(batch))
    assert any("none reached" in text for text in status.warnings) == (other is FAIL)


@simulated
async def test_last_task_keeps_its_step_although_no_other_node_is_busy(world, broken):
    a, b = await funded_cluster(world, "ab")
    broken.add("a")
    await drain(a)
    batch = await escalate(world, a, 1)
    await world.until(lambda: running(world))
    await a.client.ask(cluster_nodes.drain("a", on=False))
    assert (await world.wait(batch)).exit_code == 0
    assert [one.node for one in (await results(batch, b))[0].history] == ["b", "a", "b"]


@pytest.mark.slow
@pytest.mark.parametrize("after", [0, 8])
@pytest.mark.parametrize("bad", ["b", "ab"])
@simulated
async def test_rejected_key_ends_a_batch_only_if_no_node_works(world, monkeypatch, bad, after):
    def script_on(job, node):
        is_rejected = node.name in bad and int(job.name[2:]) > after
        return (
            Script((CALL._replace(answers=("rejected",), blocker="key"),))
            if is_rejected
            else job.script
        )

    monkeypatch.setattr(Job, "script_on", script_on)
    a, _ = await funded_cluster(world, "ab")
    status = await world.wait(await world.send(define(world, a, Script((CALL,)), 24, parallel=4)))
    if bad == "b":
        assert (status.batch.cancelled, [*status.batch.avoided_nodes]) == (0, ["b"])
    else:
        assert status.cause == "provider_key"
    assert status.batch.failed <= 8


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["a", "b"])
@pytest.mark.parametrize("fault", ["destroy", "crash", "pause"])
@simulated
async def test_steps_agree_with_the_bill_after_a_loss(world, broken, victim, fault):
    a, b = await funded_cluster(world, "ab")
    lost, other = (a, b) if victim == "a" else (b, a)
    batch = await escalate(world, a, 4, Script((CALL,) * 3))

    async def check():
        await assert_one_bill(batch, other)
        status = await world.status(batch, other)
        steps = status.batch.steps
        assert sum(step.cost_microusd for step in steps) == total(status.models).cost_microusd
        assert [(step.unsolved, step.solved) for step in steps] == [(4, 0), (0, 4)]

    await world.until(lambda: len(running(world)) == 4)
    await asyncio.sleep(1.5 * CALL.duration_s)
    getattr(lost, fault)()
    await await_holder(other)
    assert total((await world.wait(batch, other)).models).unconfirmed_microusd
    await check()
    lost.resume()
    await (other.client.remove(lost) if fault == "destroy" else join(lost))
    await await_holder(other if fault == "destroy" else a, other)
    await check()
