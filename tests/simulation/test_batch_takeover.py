"""A portable batch follows its account, and its result is corrected when late results arrive."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from maxwell.batch import quotas
from maxwell.batch.core import cursor
from maxwell.client import requests
from maxwell.cluster.jobs.kept_results import KeptResults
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

WRITE = Script((Sleep(2), Write("out{MAXWELL_INDEX}")))


def invoice_microusd(world):
    return sum(job.invoice_microusd for job in world.all_jobs())


async def outcomes(batch, via):
    return [one.outcome for one in await results(batch, via)]


@simulated
async def test_batch_is_written_back_once_its_submitter_returns(world):
    a, b = await funded_cluster(world, "ab")
    terms = {"kind": "carried", "restart": "lost", "count": 6, "parallel": 2}
    batch = await world.submit(a, "many", WRITE, **terms)
    await world.until(lambda: batch.members)
    a.crash()
    await await_holder(b)
    assert (await world.wait(batch, via=b)).batch.succeeded == 6
    await join(a)
    await await_holder(a, b)
    await world.until(lambda: len(list(world.root.glob("work/out*"))) == 6, interval_s=0.5)
    await asyncio.sleep(2)
    status = await world.wait(batch)
    assert (status.exit_code, status.batch.succeeded, status.batch.failures) == (0, 6, {})
    assert status.batch.failed_indexes == ()
    assert await outcomes(batch, b) == ["succeeded"] * 6


@pytest.mark.parametrize("fault", ["restart", "takeover"])
@simulated
async def test_finished_batch_is_corrected_after_its_home_has_failed(world, fault):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cursor, "FAILED_INDEXES_MAX", 2)
        patch.setattr(KeptResults, "keep", AsyncMock(return_value=("", [])))  # As in 0.3.0.
        a, b, c = await funded_cluster(world, "abc")
        await open_unaudited(a, "lab", "1 kJ")
        await drain(b)
        script = Script((CALL, *WRITE.steps))
        batch = define(world, a, script, 5, account="lab", failures_max=2, spend_max="1 USD")
        batch.scripts = {4: FAIL}
        await world.send(batch, via=b)
        await world.until(lambda: running(world))
        await asyncio.sleep(1)
        b.crash()
        assert (await world.wait(batch)).batch.failed == 5
        await asyncio.sleep(2)
        a.crash()
        await (join(a) if fault == "restart" else await_holder(c))
        await join(b)
        status = await status_when(batch, lambda status: status.batch.succeeded == 4, via=c)
        assert (status.batch.failed_indexes, status.batch.failures) == ((4,), {"exit code 1": 1})
        assert sum(model.cost_microusd for model in status.models) == 4 * CENT
        await join(a)
        await await_holder(a, b, c)
        batch.scripts = {}
        assert (await retry(batch, c)).exit_code == 0
        assert_true_costs(batch, await results(batch, c))


@pytest.mark.parametrize("fault", ["pause", "destroy"])
@simulated
async def test_calls_on_a_lost_node_count_once(world, fault):
    a, b = await funded_cluster(world, "ab")
    await drain(a)
    script = Script((CALL, Sleep(15), CALL))
    batch = await world.send(define(world, a, script, 1, total_spend_max="1 USD"))
    await world.until(lambda: invoice_microusd(world))
    await asyncio.sleep(8)
    getattr(b, fault)()
    status = await world.wait(batch)
    assert (status.exit_code, sum(model.cost_microusd for model in status.models)) == (1, CENT)
    b.resume()
    await (join if fault == "pause" else a.client.remove)(b)
    await asyncio.sleep(40)
    status, (result,) = await world.wait(batch), await results(batch, a)
    assert status.exit_code == (fault == "destroy")
    cost_microusd = sum(model.cost_microusd for model in status.models)
    assert cost_microusd == result.cost_microusd == invoice_microusd(world)


@pytest.mark.parametrize("restart", ["never", "lost"])
@simulated
async def test_task_list_with_a_total_survives_the_destruction_of_its_home(world, restart):
    a, b, c = await world.cluster("a", "b", "c")
    terms = {"total_spend_max": "0.3 USD", "restart": restart, "parallel": 4}
    batch = await world.send(define(world, a, Script((Sleep(2), CALL, Sleep(2))), 40, **terms))
    await world.until(lambda: len(batch.members) >= 10)
    await asyncio.sleep(1)
    a.destroy()
    status = await world.wait(batch, c)
    assert status.cause == "spend_max"
    assert 20 * CENT <= invoice_microusd(world) <= 30 * CENT
    await b.client.remove(a)
    tasks = await c.client.tasks("j")
    assert [task.values["n"] for task in tasks] == [str(n) for n in range(1, 41)]
    assert sum(task.result.cost_microusd for task in tasks) == invoice_microusd(world)
    await c.client.ask(requests.retry_submission("j"))  # It waits for the removal to take effect.
    assert (await retry(batch, c, total_spend_max="1 USD")).batch.succeeded == 40
    assert await outcomes(batch, b) == ["succeeded"] * 40


@pytest.mark.parametrize("idle_s", [0, 5])
@simulated
async def test_cut_off_home_does_not_spend_the_total_again(world, idle_s):
    a, b = await funded_cluster(world, "ab")
    script = Script((Sleep(idle_s), *(CALL, Sleep(1)) * 20))
    batch = await world.send(define(world, a, script, 10, total_spend_max="0.5 USD"))
    await world.until(lambda: "a" in running(world).values())
    await asyncio.sleep(1)
    world.nats.partition("a")
    a.has_had_faults = True
    assert "withheld for its home" in (await world.wait(batch, b)).reason
    world.nats.heal("a")
    await await_holder(a, b)
    await world.until(lambda: not running(world), timeout_s=300)
    assert 30 * CENT < invoice_microusd(world) <= 50 * CENT


@pytest.mark.parametrize("is_finished", [False, True])
@simulated
async def test_retry_on_the_adopter_returns_to_the_home(world, is_finished):
    a, b = await funded_cluster(world, "ab")
    batch = define(world, a, SHORT, 6, kind="module", parallel=1, failures_max=2, restart="lost")
    batch.scripts = dict.fromkeys((3, 4), Script((Sleep(3),), exit_codes=(1,)))
    await world.send(batch)
    await (world.wait(batch) if is_finished else world.until(lambda: 3 in batch.members))
    await asyncio.sleep(1)
    a.crash()
    assert (await world.wait(batch, b)).cause == "failures_max"
    await join(a)
    await await_holder(a, b)
    await asyncio.sleep(5)
    a.crash()
    await await_holder(b)
    batch.scripts = {5: FAIL}
    assert (await retry(batch, b)).batch.failed_indexes == (5,)
    before = await b.client.tasks("j")
    await join(a)
    await await_holder(a, b)
    assert await a.client.tasks("j") == before
    batch.scripts = {}
    assert (await retry(batch, a)).exit_code == 0


@simulated
async def test_task_list_of_an_adopted_account_moves_to_its_home(world):
    a, b = await funded_cluster(world, "ab")
    await open_unaudited(a, "lab", "1 kJ")
    a.crash()
    await await_holder(b)
    batch = await world.send(define(world, a, Script((Sleep(5),)), 30, account="lab"), via=b)
    waiting = asyncio.create_task(world.wait(batch, b))
    await world.until(lambda: 4 in batch.members)
    await join(a)
    await await_holder(a, b)
    await world.until(lambda: 12 in batch.members)
    await world.kill(batch, b)
    assert (await waiting).outcome == "killed"
    assert (await outcomes(batch, a))[:10] == ["succeeded"] * 10


@simulated
async def test_task_list_can_be_killed_while_its_home_is_down(world):
    a, b = await funded_cluster(world, "ab")
    await drain(a)
    batch = await world.send(define(world, a, IDLE, 5))
    await world.until(lambda: running(world))
    a.crash()
    await await_holder(b)
    await world.kill(batch, b)
    rows = [row for row in stored_rows(world).values() if row.batch]
    assert all(row.state == "ended" or row.kill_reason is not None for row in rows)
    assert (await world.wait(batch, b)).outcome == "killed"
    await join(a)
    await await_holder(a, b)
    assert ((await world.wait(batch)).outcome, running(world)) == ("killed", {})


@pytest.mark.parametrize("delay_s", [0, 5, 11])
@pytest.mark.parametrize("fault", ["crash", "stop"])
@simulated
async def test_wait_that_starts_before_the_takeover_gets_the_result(world, fault, delay_s):
    a, b, c = await funded_cluster(world, "abc")
    batch = await world.submit(a, "j", Script((Sleep(3),)), count=6, parallel=1, restart="lost")
    await world.until(lambda: running(world))
    await a.stop() if fault == "stop" else a.crash()
    await asyncio.sleep(delay_s)
    statuses = await asyncio.gather(world.wait(batch, b), world.wait(batch, c))
    assert [status.exit_code for status in statuses] == [0, 0]
    with refused("MX2002"):
        await c.client.ask(requests.wait("unknown"))


@simulated
async def test_only_the_latest_finished_lists_are_replicated(world):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(quotas, "REPLICATED_BATCHES_MAX", 1)
        a, b = await funded_cluster(world, "ab")
        for name in ("old", "new"):
            await world.wait(await world.submit(a, name, SHORT, count=2, parallel=1))
        assert len(await a.client.tasks("old")) == 2
        await asyncio.sleep(2)
        a.crash()
        await await_holder(b)
        assert len(await b.client.tasks("new")) == 2
        with refused("MX2002", "does not have the results"):
            await b.client.tasks("old")
        await join(a)
        await await_holder(a, b)
        assert len(await b.client.tasks("old")) == 2


@simulated
async def test_adopter_decrypts_the_variables_for_a_retry(world):
    (world.root / "key").write_text("1a" * 32)
    (world.root / "key").chmod(0o600)
    world.env_key_file = str(world.root / "key")
    a, b = await funded_cluster(world, "ab")
    await world.wait(await world.send(define(world, a, FAIL, 1, env={"NOTE": "confidential"})))
    await asyncio.sleep(2)
    assert b"records/j" in world.replicas()
    assert b"confidential" not in world.replicas()
    a.crash()
    await await_holder(b)
    kept = await b.client.ask(requests.retry_submission("j"))
    assert (kept.process["env"]["NOTE"], kept.carry_node) == ("confidential", "a")


@simulated
async def test_longest_list_is_stored_once_and_adopted(world):
    a, b = await funded_cluster(world, "ab")
    batch = await world.send(define(world, a, SHORT, 100_000, kind="module", funds="1 J"))
    sizes = []
    world.store_listeners.append(lambda _, data: sizes.append(len(data)))
    await world.until(lambda: len(batch.members) >= 30)
    assert max(sizes) < 16 << 10
    a.crash()
    await await_holder(b)
    await world.until(lambda: len(batch.members) >= 60)
    await world.kill(batch, b)
    assert (await world.wait(batch, b)).batch.succeeded >= 50


@simulated
async def test_attempt_counts_if_it_paid_for_a_call_just_before_its_home_was_lost(world):
    a, b = await funded_cluster(world, "ab")
    terms = {"kind": "carried", "restart": "lost", "count": 2, "parallel": 2, "spend_max": "1 USD"}
    batch = await world.submit(a, "many", Script((CALL._replace(duration_s=5),)), **terms)

    def callers():
        attempts = [job.attempts[0] for job in batch.members.values() if job.attempts]
        return [one for one in attempts if one.granted and one.node is a]

    await world.until(callers, interval_s=0.01)
    a.destroy()
    await await_holder(b)
    assert (await world.wait(batch, via=b)).batch.succeeded == 2
    counts = [len(batch.members[index].attempts) for index in (1, 2)]
    assert [one.attempts for one in await results(batch, b)] == counts != [1, 1]
