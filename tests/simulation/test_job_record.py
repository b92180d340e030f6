"""What a job keeps when a restart, its judge or the node's next boot continues it."""

import pytest

from maxwell.client import requests
from maxwell.engine.core.process_reports import process_record, process_view
from maxwell.records.exit_status import ExitStatus
from maxwell.records.model_bill import total
from support.simulation.machine.programs import Call, Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import funded_cluster, status_when, why
from support.simulation.tasks import TaskBatch

pytestmark = pytest.mark.slow

CALLER = Script((Call(), Sleep(5)))
CALL_MICROUSD = Call().price.cost_microusd
BID_REASON = "the deadline is near"
ATTRIBUTES_MAX = 40


def entry_of(node):
    (entry,) = node.daemon.engine.processes.current.values()
    return entry


async def after_call(world, node):
    """Waits until the node's only process has paid for a call, and gives it a new bid."""
    await world.until(lambda: node.daemon.engine.processes.live_count)
    entry = entry_of(node)
    await world.until(lambda: total(entry.bill.models).cost_microusd)
    await node.client.ask(requests.bid(entry.name, price=2, reason=BID_REASON))
    return entry


async def paused_caller(world):
    (node,) = await funded_cluster(world, "a")
    job = await world.submit(node, "job", CALLER, kind="command", restart="on-failure")
    entry = await after_call(world, node)
    await world.pause(job)
    return node, job, entry


@simulated
async def test_restart_keeps_usage_conversations_bid_and_pause(world):
    node, job, first = await paused_caller(world)
    assert BID_REASON in await why(job)
    node.daemon.engine.placement.kill(job.name, ExitStatus("killed", "memory_max", "too large"))

    status = await status_when(job, lambda status: status.restarts == 1)
    assert status.pid != first.number
    assert (status.attempts.failures, status.attempts.pids) == (1, (first.number,))
    assert (status.paused_by_user, status.bid_ppm) == (True, 2_000_000)
    assert total(status.models).cost_microusd == CALL_MICROUSD
    assert status.paid_credits == 0, "each attempt has its own bill"
    assert BID_REASON not in await why(job)
    second = entry_of(node)
    assert second.job.conversations is first.job.conversations is not None
    assert second.job.folder == world.root / "work"
    assert second.job.registered_s > first.job.registered_s


@simulated
async def test_exited_process_does_not_change_when_its_job_continues(world):
    (node,) = await funded_cluster(world, "a")
    script = CALLER._replace(exit_codes=(1, 1, 0))
    job = await world.submit(node, "job", script, kind="command", restart="on-failure")
    first = await after_call(world, node)
    await world.until(lambda: first.exit_status)
    at_exit = process_record(first), process_view(first)

    assert total((await world.wait(job)).models).cost_microusd == 3 * CALL_MICROUSD
    assert (process_record(first), process_view(first)) == at_exit
    assert (first.job.restarts, total(first.bill.usage.models).cost_microusd) == (0, CALL_MICROUSD)


@pytest.mark.parametrize("crashes", [False, True])
@simulated
async def test_next_boot_keeps_usage_pause_and_submission_time(world, crashes):
    node, job, first = await paused_caller(world)
    before = await world.status(job)
    if crashes:
        node.crash()
    else:
        await node.stop()
    await node.start()

    status = await status_when(job, lambda status: status.restarts == 1)
    assert (status.attempts.failures, status.attempts.pids) == (0, (first.number,))
    assert (status.paused_by_user, status.submitted_at) == (True, before.submitted_at)
    assert total(status.models).cost_microusd == CALL_MICROUSD


@pytest.mark.parametrize("kind", ["command", "carried"])
@simulated
async def test_judge_continues_the_attempt(world, kind):
    node, _ = await funded_cluster(world, "ab")
    options = {"parallel": 1, "judge": "simulated-judge"}
    batch = world.jobs["eval"] = TaskBatch({1: CALLER}, node, node, kind, options)
    await world.send(batch)
    judged = await after_call(world, node)
    before = await node.client.ask(requests.process(judged.name))
    await world.until(lambda: judged.exit_status)

    judge = entry_of(node)
    assert judge.job.judged_exit == judged.exit_status
    assert judge.job.bid_reasons == (BID_REASON,)
    assert judge.job.epoch == judged.job.epoch
    assert bool(judge.job.epoch) == (kind == "carried")
    assert judge.job.conversations is not judged.job.conversations
    ended = await node.client.ask(requests.wait(judged.name))
    assert (ended.pid, ended.submitted_at, ended.restarts) == (before.pid, before.submitted_at, 0)
    assert ended.paid_credits > judged.bill.paid_credits
    assert total(ended.models).cost_microusd == CALL_MICROUSD


@simulated
async def test_judge_starts_without_waiting_for_an_epoch(world, monkeypatch):
    (node,) = await funded_cluster(world, "a", is_member=False)
    options = {"parallel": 1, "judge": "simulated-judge"}
    batch = world.jobs["eval"] = TaskBatch({1: CALLER}, node, node, "command", options)
    await world.send(batch)
    await after_call(world, node)
    monkeypatch.setattr(node.daemon.engine.placement, "on_epoch", lambda: None)
    status = await status_when(batch, lambda status: status.outcome)
    assert status.batch.succeeded == 1
    monkeypatch.undo()


@simulated
async def test_process_entry_stays_small(world):
    """The docstring of `ProcessEntry` says where new state belongs."""
    _, job, entry = await paused_caller(world)
    await world.kill(job)
    await world.wait(job)
    assert len(vars(entry)) <= ATTRIBUTES_MAX
