"""Task lists spread over a cluster, and their results stay true through failures and retries."""

import asyncio

import pytest

from maxwell.client import requests
from maxwell.cluster.core import job_watch
from maxwell.node.storage.backups import back_up, restore
from support.simulation.machine.programs import Script, Sleep, Write
from support.simulation.scenario import simulated
from support.simulation.steps import (
    IDLE,
    SHORT,
    await_holder,
    drain,
    funded_cluster,
    join,
    open_unaudited,
    refused,
    running,
    status_when,
    stored_rows,
)
from support.simulation.task_batches import (
    CALL,
    CENT,
    FAIL,
    assert_true_costs,
    define,
    results,
    retry,
)

pytestmark = pytest.mark.slow


@simulated
async def test_each_row_has_only_its_own_values_filled_once(world):
    a, b = await funded_cluster(world, "ab")
    await drain(a)
    values = ["first {n}", "second"]
    env = {"OPENAI_API_KEY": "sk-simulated", "V": "<{n}>"}
    terms = {"command": ["simulated-program", "j", "{n}"], "env": env, "failures_max": 5}
    batch = await world.send(define(world, a, Script((CALL,)), 2, values=values, **terms))
    assert (await world.wait(batch, b)).exit_code == 0
    for index, value in enumerate(values, start=1):
        (attempt,) = batch.members[index].attempts
        argv, environ = attempt.supervisor.argv, attempt.supervisor._environ
        assert (attempt.node, argv[2]) == (b, value)
        assert (environ["V"], environ["MAXWELL_TASK_N"]) == (f"<{value}>", value)
    row = stored_rows(world)["j-1"]
    assert "second" not in row.work
    found = await results(batch, b)
    assert [(one.cost_microusd, one.attempts) for one in found] == [(CENT, 1)] * 2
    assert all(one.energy_uj > CALL.price.energy_uj for one in found)


@simulated
async def test_large_list_is_forwarded_and_only_an_oversized_task_fails(world):
    a, b = await funded_cluster(world, "ab")
    await open_unaudited(a, "lab", "1 kJ")
    values = ["x" * 100_000, *["y" * 50_000] * 99]
    terms = {"command": ["simulated-program", "j", "{n}", "{n}"], "account": "lab"}
    batch = define(world, a, FAIL, 100, values=values, parallel=1, failures_max=2, **terms)
    await world.send(batch, via=b)
    assert (await world.wait(batch, b)).cause == "failures_max"
    tasks = await b.client.tasks("j")
    assert [task.values["n"] for task in tasks] == values
    assert [task.result.cause for task in tasks[:3]] == ["start_failed", "exited", "failures_max"]
    assert "256 KiB" in tasks[0].result.reason


@pytest.mark.parametrize("kind", ["module", "carried", "command"])
@simulated
async def test_retry_from_another_node_skips_successes(world, kind):
    a, b = await funded_cluster(world, "ab")
    batch = define(world, a, SHORT, 60, kind=kind, parallel=1, failures_max=3, funds="1 J")
    batch.scripts = dict.fromkeys((2, 40, 50, 51, 52), FAIL)
    status = await world.wait(await world.send(batch), b)
    assert (status.cause, status.batch.failed, status.batch.cancelled) == ("failures_max", 5, 8)
    assert "failed in a row" in await b.client.ask(requests.why("j"))
    batch.scripts = {40: FAIL}
    assert (await retry(batch, b)).batch.failed_indexes == (40,)
    batch.scripts = {}
    assert (await retry(batch, b)).batch.succeeded == 60
    attempts = {n: one.attempts for n, one in enumerate(await results(batch, b), start=1)}
    assert attempts == dict.fromkeys(range(1, 61), 1) | {2: 2, 40: 3, 50: 2, 51: 2, 52: 2}


@pytest.mark.parametrize("via", "abc")
@simulated
async def test_retry_carries_the_directory_of_the_submitting_node(world, via):
    a, b, _ = await funded_cluster(world, "abc")
    await open_unaudited(a, "lab", "1 kJ")
    batch = define(world, a, Script((Write("out{MAXWELL_TASK_N}"),)), 2, account="lab")
    batch.scripts = {2: FAIL}
    await world.wait(await world.send(batch, via=b))
    batch.scripts = {}
    assert (await retry(batch, world.nodes[via])).exit_code == 0
    assert sorted(path.name for path in world.root.glob("work/*")) == ["out1", "out2"]
    assert stored_rows(world)["j-2"].origin == "b"


@simulated
async def test_holder_of_a_grant_retries_its_own_batch(world):
    a, _ = await funded_cluster(world, "ab")
    grant, other = [await world.make_grant(a, "1 kJ") for _ in range(2)]
    batch = define(world, a, SHORT, 3, kind="module", grant=grant)
    batch.scripts = {2: FAIL}
    await world.wait(await world.send(batch))
    with refused("MX2002"):
        await a.client.tasks("j", grant=other.token)
    batch.scripts = {}
    assert (await retry(batch, a)).exit_code == 0
    assert [one.attempts for one in await results(batch, a)] == [1, 2, 1]


@simulated
async def test_total_limits_tasks_on_another_node_across_a_retry(world):
    a, b = await funded_cluster(world, "ab")
    await open_unaudited(a, "lab", "1 kJ")
    await drain(a)
    batch = define(world, a, Script((CALL,)), 20, account="lab", total_spend_max="0.1 USD")
    status = await world.wait(await world.send(batch, b), b)
    assert status.cause == "spend_max"
    assert 0 < sum(job.invoice_microusd for job in world.all_jobs()) <= 10 * CENT
    assert (await retry(batch, b, total_spend_max="1 USD")).batch.succeeded == 20
    assert {one.node for job in world.all_jobs() for one in job.attempts} == {b}


@pytest.mark.parametrize("fault", ["restart", "crash", "pause"])
@simulated
async def test_batch_continues_without_its_home(world, fault):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(job_watch, "FINISHED_JOBS_MAX", 0)
        a, b = await funded_cluster(world, "ab")
        await drain(a)
        batch = define(world, a, Script((Sleep(3), CALL)), 8, spend_max="1 USD")
        batch.scripts = {4: Script((Sleep(3), CALL), exit_codes=(1,))}
        await world.send(batch)
        await world.until(lambda: running(world).keys() == {"j-3", "j-4"})
        a.pause() if fault == "pause" else a.crash()
        if fault != "restart":
            await await_holder(b)
            assert (await world.wait(batch, b)).batch.failed_indexes == (4,)
            assert_true_costs(batch, await results(batch, b))
        a.resume()
        await join(a)
        await await_holder(a, b)
        assert (await world.wait(batch, b)).batch.failed_indexes == (4,)
        batch.scripts = {}
        assert (await retry(batch, b)).batch.succeeded == 8
        found = await results(batch, b)
        assert [one.cost_microusd // CENT for one in found] == [1, 1, 1, 2, 1, 1, 1, 1]
        assert_true_costs(batch, found)


@pytest.mark.parametrize("terms", [{}, {"escalate": "m=small,large", "restart": "lost"}])
@simulated
async def test_takeover_reports_a_running_pinned_batch_as_lost(world, terms):
    a, b = await funded_cluster(world, "ab")
    batch = await world.send(define(world, a, IDLE, 3, kind="command", parallel=1, **terms))
    await world.until(lambda: running(world))
    await asyncio.sleep(2)
    a.crash()
    await await_holder(b)
    status = await world.status(batch, b)
    assert (status.cause, status.batch.failed, status.batch.cancelled) == ("node_lost", 1, 2)


@simulated
async def test_table_has_the_jobs_that_an_adopter_counted(world):
    a, b = await funded_cluster(world, "ab")
    await drain(a)
    batch = await world.submit(a, "j", Script((Sleep(10),)), count=12, parallel=1, funds="1 J")
    await world.until(lambda: running(world))
    a.crash()
    await await_holder(b)
    await world.until(lambda: len(batch.members) == 4)
    await join(a)
    await await_holder(a, b)
    assert (await world.wait(batch)).batch.succeeded == 12
    assert [one.outcome for one in await results(batch, a)] == ["succeeded"] * 12


@pytest.mark.parametrize("restart", ["never", "lost"])
@simulated
async def test_total_and_results_survive_a_crash_during_calls(world, restart):
    (a,) = await funded_cluster(world, "a", is_member=False)
    terms = {"kind": "command", "restart": restart, "total_spend_max": "0.3 USD", "failures_max": 2}
    batch = await world.send(define(world, a, Script((CALL, CALL)), 20, parallel=3, **terms))
    await world.until(lambda: 6 in batch.members and batch.members[6].invoice_microusd)
    a.crash()
    await a.start()
    assert (await world.wait(batch)).cause == "spend_max"
    found = await results(batch, a)
    assert_true_costs(batch, found)
    assert sum(one.unconfirmed_microusd for one in found) == 3 * CALL.bound.cost_microusd
    assert sum(one.cost_microusd for one in found) <= 30 * CENT
    assert (await retry(batch, a, total_spend_max="1 USD")).batch.succeeded == 20
    assert_true_costs(batch, await results(batch, a))


@pytest.mark.parametrize("fault", ["pause", "crash", "destroy"])
@simulated
async def test_retry_waits_for_the_outcome_of_a_task_whose_node_is_down(world, fault):
    a, b = await funded_cluster(world, "ab")
    await drain(a)
    batch = await world.send(define(world, a, Script((Sleep(3),)), 3, parallel=1))
    await world.until(lambda: "j-2" in running(world))
    await drain(a, on=False)
    getattr(b, fault)()
    assert (await world.wait(batch)).batch.failures == {"node_lost": 1}
    with refused("MX2031", "until the outcome of 1 task is known"):
        await a.client.ask(requests.retry_submission("j"))
    b.resume()
    await (a.client.remove(b) if fault == "destroy" else join(b))
    if fault == "pause":
        status = await status_when(batch, lambda status: status.exit_code == 0)
        assert (status.batch.succeeded, status.batch.failed_indexes) == (3, ())
    failures = (await world.wait(batch)).batch.failures
    assert failures == ({} if fault == "pause" else {"node_lost": 1})
    if failures:
        assert (await retry(batch, a)).batch.succeeded == 3


@simulated
async def test_plain_batch_counts_a_job_on_a_lost_node_with_its_cause(world):
    a, b = await funded_cluster(world, "ab")
    await drain(a)
    batch = await world.submit(a, "j", IDLE, count=1, parallel=1, funds="1 J")
    await world.until(lambda: running(world))
    b.crash()
    assert (await world.wait(batch)).batch.failures == {"node_lost": 1}


@simulated
async def test_restored_home_has_the_list_and_results_of_its_backup(world):
    a, _ = await funded_cluster(world, "ab")
    batch = define(world, a, SHORT, 3)
    batch.scripts = {2: FAIL}
    await world.wait(await world.send(batch))
    before = await a.client.tasks("j")
    await a.stop()
    back_up(a.state, world.root / "backup")
    restore(a.state, world.root / "backup")
    await join(a)
    assert await a.client.tasks("j") == before
    batch.scripts = {}
    assert (await retry(batch, a)).batch.succeeded == 3


@simulated
async def test_cancelled_task_is_explained(world):
    (a,) = await funded_cluster(world, "a")
    batch = define(world, a, FAIL, 5, parallel=1, failures_max=2)
    assert (await world.wait(await world.send(batch))).batch.cancelled == 3
    with refused("MX2002", "'j-5' was cancelled before it started: 2 jobs failed in a row"):
        await a.client.ask(requests.why("j-5"))
    with refused("MX2002", "not found"):
        await a.client.ask(requests.why("j-6"))


@simulated
async def test_escalation_that_is_stopped_between_steps_fails(world):
    (a,) = await funded_cluster(world, "a", is_member=False)
    terms = {"command": ["simulated-program", "j", "{m}"], "escalate": "m=small,large"}
    batch = define(world, a, FAIL, 1, kind="command", failures_max=1, **terms)
    status = await world.wait(await world.send(batch))
    assert (status.batch.failed, status.batch.cancelled, status.exit_code) == (0, 1, 1)
