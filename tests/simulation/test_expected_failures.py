"""Known faults of the cluster. Each scenario asserts the correct result, and so fails.

When you fix one, remove its mark and move the scenario to the file of its topic.
"""

import asyncio

import pytest

from maxwell.client import requests
from maxwell.records.energy_cost_pair import Amount
from simulation.jobs import PROVIDER_KEY
from simulation.machine.programs import Call, Compute, Script, Sleep, Write
from simulation.scenario import simulated
from simulation.steps import (
    IDLE,
    SHORT,
    await_holder,
    drain,
    drained,
    funded_cluster,
    join,
    open_unaudited,
    running,
    settled,
    why,
)
from simulation.world import J, attempted

CENT = Call(Amount(2 * J, 10_000), Amount(3 * J, 12_000), duration_s=0.1)


def known_fault(message, reason):
    """Expects an assertion with this message to fail. Any other failure is a real one."""
    raises = pytest.RaisesExc(AssertionError, match=f"^{message}")
    return pytest.mark.xfail(strict=True, raises=raises, reason=reason)


@known_fault("daily totals", "a remote call counts for the executing node's default account")
@simulated
async def test_remote_call_counts_towards_the_daily_total_of_its_payer(world):
    a, _ = await funded_cluster(world, "ab")
    await world.open_account(a, "lab", 1_000 * J)
    await drain(a)
    job = await world.submit(a, "agent", Script((CENT,) * 3), kind="carried", account="lab")
    assert ((await world.wait(job)).node, job.invoice_microusd) == ("b", 30_000)
    await settled(a)
    accounts = await a.client.ask(requests.accounts())
    totals = {one.name: one.spent_today_microusd for one in accounts if one.spent_today_microusd}
    assert totals == {"lab": 30_000}, "daily totals"


@known_fault("jobs were cancelled", "an adopted account has no income")
@simulated
async def test_batch_of_a_default_account_survives_its_home(world):
    a, b = await world.cluster("a", "b")
    savings = (await a.client.ask(requests.supply())).held_credits
    await open_unaudited(a, "other", f"{savings - 20 * J} uJ")  # A short batch now outlasts them.
    terms = {"kind": "carried", "restart": "lost", "count": 20, "parallel": 2}
    batch = await world.submit(a, "many", Script((Compute(1),)), **terms)
    await world.until(lambda: len(batch.members) >= 3)
    a.destroy()
    await await_holder(b)
    await b.client.remove(a)
    progress = (await world.wait(batch, via=b)).batch
    assert not progress.cancelled, "jobs were cancelled"


@known_fault("a silent stall", "a node with a full disk keeps its accounts and reports nothing")
@simulated
async def test_full_disk_of_a_home_node_does_not_stall_its_batch_silently(world):
    a, b = await funded_cluster(world, "ab")
    await world.open_account(a, "lab", 10_000 * J)
    terms = {"kind": "carried", "restart": "lost", "count": 100, "parallel": 2}
    batch = await world.submit(a, "many", Script((Sleep(1),)), via=b, account="lab", **terms)
    await world.until(lambda: len(batch.members) >= 4)
    a.disk.is_full = True
    await asyncio.sleep(20)
    started = len(batch.members)
    await asyncio.sleep(40)
    is_named = (await b.client.nodes())["a"].state != "up" or "disk" in await why(batch, via=b)
    assert len(batch.members) > started or is_named, "a silent stall"


@known_fault("no retry", "a job's directory is removed only once its exit is recorded on disk")
@simulated
async def test_job_that_fills_its_disk_is_retried_elsewhere(world):
    a, b = await funded_cluster(world, "ab")
    script = Script((Write("scratch"), Sleep(2)), exit_codes=(1, 0))
    async with drained(a):
        job = await world.submit(a, "big", script, kind="carried", restart="on-failure")
        first = await world.running(job)
    scratch = first.supervisor.cwd / "scratch"
    await world.until(scratch.exists)
    for _ in range(90):
        b.disk.is_full = scratch.exists()
        await asyncio.sleep(1)
    assert (first.node, first.exit_code) == (b, 1)
    assert [attempt.node for attempt in job.attempts] == [b, a], "no retry"
    assert (await world.wait(job)).exit_code == 0


@known_fault("jobs failed", "a node without a provider's key takes jobs that it cannot start")
@simulated
async def test_agents_go_to_the_node_that_has_a_key(world):
    a = world.add_node("a", environ=PROVIDER_KEY, budget="100 kJ", cells=1)
    await join(a)
    await funded_cluster(world, "b")
    terms = {"restart": "lost", "spend_max": "0.05 USD", "count": 12, "parallel": 3}
    script = Script((CENT, Sleep(2)))
    batch = await world.submit(a, "agents", script, kind="carried", env={}, **terms)
    progress = (await world.wait(batch)).batch
    assert progress.succeeded
    assert not progress.failed, "jobs failed"


@known_fault("killed job runs again", "an acknowledged kill is not stored")
@simulated
async def test_killed_job_does_not_restart_if_its_node_dies_in_the_grace_period(world):
    a, b = await funded_cluster(world, "ab")
    script = IDLE._replace(ignores_sigterm=True)
    async with drained(a):
        job = await world.submit(a, "job", script, kind="carried", restart="lost")
        await world.running(job)
    await asyncio.sleep(2)
    await world.kill(job, via=a)
    assert running(world) == {"job": "b"}
    b.crash()
    await asyncio.sleep(45)


@known_fault("too many attempts", "a lost job restarts without a delay or a limit")
@simulated
async def test_job_that_is_always_lost_restarts_ever_more_slowly(world):
    a, _ = await funded_cluster(world, "ab")
    job = await world.submit(a, "poison", IDLE, kind="carried", restart="lost")
    await world.running(job)
    for _ in range(30):
        job.attempts[-1].supervisor.crash()
        await asyncio.sleep(0.5)
    assert len(job.attempts) <= 10, "too many attempts"


@known_fault("reported dollars", "the calls of an attempt on a removed node are never reported")
@simulated
async def test_report_has_the_dollars_that_were_spent_on_a_lost_node(world):
    a, b = await funded_cluster(world, "ab")
    await world.open_account(a, "lab", 1_000 * J)
    terms = {"kind": "carried", "restart": "lost", "account": "lab", "spend_max": "1 USD"}
    async with drained(a):
        job = await world.submit(a, "agent", Script((CENT, CENT, Sleep(10))), **terms)
        await world.until(lambda: job.invoice_microusd == 20_000)
    await asyncio.sleep(5)
    b.destroy()
    assert ((await world.wait(job)).exit_code, job.invoice_microusd) == (0, 40_000)
    await a.client.remove(b)
    await settled(a)
    await asyncio.sleep(2)
    reported = sum(row.model_cost_microusd for row in await a.client.usage())
    assert reported == 40_000 or a.client.missing_nodes, "reported dollars"


@known_fault("overdraft on b", "the executing node advances calls that the account cannot pay")
@simulated
async def test_balance_stops_an_agent_wherever_it_runs(world):
    a, b = await funded_cluster(world, "ab")
    terms = {"kind": "carried", "spend_max": "1 USD"}
    for node, other in ((a, b), (b, a)):
        name = f"on-{node.name}"
        await open_unaudited(a, name, "20 J")
        async with drained(other):
            job = await world.submit(a, name, Script((CENT,) * 40), account=name, **terms)
            status = await world.wait(job)
        assert (status.node, job.invoice_microusd > 0) == (node.name, True)
        assert status.used_uj <= 20 * J, f"overdraft on {node.name}"


@known_fault("the job did not run", "the relay ignores the server's limit on a message's size")
@simulated
async def test_files_reach_a_node_through_a_server_with_a_small_payload_limit(world):
    world.nats.limit_payload(256 << 10)
    a, _ = await funded_cluster(world, "ab")
    (world.root / "work/input").write_bytes(world.rng.randbytes(2_000_000))
    await drain(a)
    job = world.define(a, "job", SHORT, kind="carried")
    await attempted(world.send(job))
    await asyncio.sleep(20)
    is_named = any("max_payload" in line for line in world.trace)  # It has all errors and logs.
    assert job.attempts or is_named, "the job did not run"


@known_fault("the batch failed", "a batch counts a job as failed while its results are undelivered")
@simulated
async def test_batch_succeeds_once_its_submitter_returns_for_the_results(world):
    a, b = await funded_cluster(world, "ab")
    script = Script((Sleep(2), Write("out{MAXWELL_INDEX}")))
    terms = {"kind": "carried", "restart": "lost", "count": 6, "parallel": 2}
    batch = await world.submit(a, "many", script, **terms)
    await world.until(lambda: batch.members)
    a.crash()
    await await_holder(b)
    await world.wait(batch, via=b)
    await join(a)
    await await_holder(a, b)
    await world.until(lambda: len(list(world.root.glob("work/out*"))) == 6, interval_s=0.5)
    await asyncio.sleep(2)
    assert (await world.wait(batch.member(6))).exit_code == 0
    assert (await world.wait(batch)).batch.succeeded == 6, "the batch failed"
