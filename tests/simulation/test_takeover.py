"""Another node takes over the ledger of a lost node, and nothing is spent twice if it returns."""

import asyncio
import shutil

import pytest

from maxwell.client import requests
from maxwell.errors import GrantError
from maxwell.market.grants.token import Terms, narrow
from maxwell.node.storage.backups import back_up, restore
from support.simulation.lost_machines import is_paused, replace_machine
from support.simulation.machine.programs import Call, Compute, Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import (
    BUDGET,
    IDLE,
    SHORT,
    SPIN,
    await_holder,
    balance,
    drain,
    drained,
    funded_cluster,
    join,
    open_unaudited,
    refused,
    retire,
    settled,
    status_when,
    stored_rows,
    submit_as,
    total_given,
    why,
)
from support.simulation.world import J, attempted

pytestmark = pytest.mark.slow


@simulated
async def test_destroyed_home_loses_only_its_pinned_jobs(world):
    a, b = await funded_cluster(world, "ab")
    await open_unaudited(a, "lab", "1 kJ")
    terms = {"kind": "command", "account": "lab", "funds": "10 J"}
    pinned = await world.submit(a, "pinned", IDLE, **terms)
    sweep = await world.submit(a, "sweep", IDLE, count=5, parallel=2, **terms)
    await world.make_grant(a, "1 J")  # Waits until the jobs are replicated.
    a.destroy()
    await await_holder(b)
    listed = {status.name for status in await b.client.ask(requests.processes(ended=True))}
    for job in (pinned, sweep):
        assert (await world.wait(job, via=b)).outcome == "lost"
        assert "node a" in await why(job, via=b)
        assert job.name in listed
    assert (await world.status(sweep, via=b)).batch.failed_indexes == (1, 2)
    assert await total_given(b, "lab") == 1_000 * J
    with refused("MX1301") as refusal:  # Node a might still be spending half.
        await world.make_grant(b, "600 J", account="lab")
    assert "node rm" in refusal.value.hint
    await b.client.remove(a)
    await asyncio.sleep(2)
    await world.make_grant(b, "900 J", account="lab")

    a = await replace_machine(world, a)
    await await_holder(a, b)
    assert await total_given(b, "lab") == 1_000 * J
    assert await balance(a, "default") == 2 * BUDGET - 1_001 * J
    assert (await world.wait(pinned, via=b)).outcome == "lost"
    pinned.is_over = True
    await submit_as(world.define(a, "again", SHORT, kind="command"), "pinned")
    assert (await a.client.ask(requests.wait("pinned"))).outcome == "finished"


@simulated
async def test_replica_has_each_acknowledged_revocation_and_no_secrets(world):
    (a,) = await funded_cluster(world, "a")
    for name, script in (("done", SHORT), ("active", IDLE)):
        terms = {"command": ["program", name, "hunter2"], "env": {"KEY": "hunter2"}}
        await world.submit(a, name, script, kind="command", count=2, parallel=1, **terms)
    terms = {"command": ["program", "single", "hunter2"], "env": {"KEY": "hunter2"}}
    await world.submit(a, "single", IDLE, kind="command", **terms)
    await world.wait(world.jobs["done"])
    token = (await world.make_grant(a, "10 J")).token
    for count in range(1, 4):
        await a.client.ask(requests.revoke_grant(narrow(token, Terms(energy_uj=count * J))))
        assert world.replicas().count(b'"is_revoked":true') >= count
    assert all(key in world.replicas() for key in (b"results/done", b"batches/active", b"single"))
    assert not any(secret.encode() in world.replicas() for secret in ("hunter2", token))


@pytest.mark.parametrize("how", ["backup", "disk image"])
@simulated
async def test_old_state_does_not_bring_back_spent_credits(world, how):
    a, b = await funded_cluster(world, "ab")
    await open_unaudited(a, "lab", "1 kJ")
    grant = await world.make_grant(a, "100 J", account="lab")
    await a.stop()
    back_up(a.state, world.root / "a.db")
    shutil.copytree(a.state, world.root / "image")
    await join(a)
    async with drained(a):
        await world.wait(await world.submit(a, "job", SHORT, account="lab", funds="10 J"))
    await settled(a)
    await world.revoke(a, grant)
    before = await balance(a, "lab")
    await a.stop()
    if how == "backup":
        restore(a.state, world.root / "a.db")
    else:
        shutil.rmtree(a.state)
        (world.root / "image").rename(a.state)
    await join(a)
    assert (await a.client.ask(requests.fund_account("lab", "1 J"))).balance_credits == before + J
    with pytest.raises(GrantError, match="revoked"):
        await a.client.ask(requests.grants(), grant=grant.token)
    with pytest.raises(GrantError):  # It has the same key, so it answers once the grant is closed.
        await b.client.ask(requests.grants(), grant=grant.token)
    assert await total_given(a, "lab") == 1_001 * J


@simulated
async def test_home_and_adopter_together_spend_no_more_than_the_balance(world):
    a, b = await funded_cluster(world, "ab")
    await open_unaudited(a, "lab", "100 J")
    await a.stop()
    await await_holder(b)
    with refused("MX1301"):
        await world.make_grant(b, "91 J", account="lab")
    await world.make_grant(b, "85 J", account="lab")
    world.nats.stop()
    await a.start()
    short = await world.submit(a, "short", SHORT, kind="command", funds="10 J")
    assert (await world.wait(short)).outcome == "finished"
    job = await world.submit(a, "first", SPIN, kind="command", account="lab", funds="100 J")
    await status_when(job, is_paused)
    with refused("MX2030", "out of contact"):
        await world.make_grant(a, "1 J")
    assert 10 * J <= (await world.status(job)).paid_credits < 15 * J
    await a.stop()
    await a.start()  # A restart yields no new share.
    job = await world.submit(a, "second", SPIN, kind="command", account="lab", funds="80 J")
    assert (await status_when(job, is_paused)).paid_credits < J
    world.nats.start()
    assert (await world.wait(job)).outcome == "bankrupt"
    await await_holder(a, b)
    assert await total_given(b, "lab") == 100 * J


@simulated
async def test_pinned_job_pauses_at_half_of_its_account_while_nats_hangs(world):
    (a,) = await funded_cluster(world, "a")
    await world.open_account(a, "lab", 80 * J)
    script = Script((Sleep(2), *SPIN.steps))
    terms = {"kind": "command", "account": "lab", "funds": "5 J", "top_up": True}
    job = await world.submit(a, "job", script, **terms)
    await a.client.ask(requests.limit_account("lab", None))  # Waits until the job is replicated.
    world.nats.partition("a")
    await status_when(job, is_paused)
    await asyncio.sleep(5)
    assert 40 * J <= (await world.status(job)).paid_credits < 50 * J
    world.nats.heal("a")
    ended = await world.wait(job)
    assert (ended.paid_credits > 70 * J, is_paused(ended)) == (True, False)


@simulated
async def test_paused_home_learns_what_its_adopter_did(world):
    a, b, c = await funded_cluster(world, "abc")
    await open_unaudited(a, "lab", "1 kJ")
    pinned = await world.submit(a, "pinned", IDLE, kind="command", account="lab", funds="50 J")
    grant = await world.make_grant(a, "100 J", account="lab")
    guest = await world.submit(a, "guest", IDLE, grant=grant, funds="20 J")
    await drain(a)
    terms = {"account": "lab", "funds": "5 J", "restart": "lost", "count": 8, "parallel": 2}
    sweep = await world.submit(a, "sweep", Script((Sleep(0.5),)), **terms)
    a.pause()
    await await_holder(b, c)
    assert (await c.client.ask(requests.wait("pinned"))).outcome == "lost"
    assert (await world.wait(sweep, via=c)).batch.succeeded == 8
    late = await world.submit(a, "late", SHORT, via=c, account="lab", funds="1 J")
    assert (await world.wait(late, via=c)).paid_credits
    await world.revoke(c, grant)
    a.resume()
    await await_holder(a, b, c)
    ended = await a.client.ask(requests.wait(f"{guest.name}@{grant.id}"))
    assert ended.outcome in ("killed", "bankrupt")
    assert (await world.wait(sweep)).batch.succeeded == 8
    assert (await world.status(pinned, via=c)).outcome is None
    await world.kill(pinned)
    await world.wait(pinned)
    await asyncio.sleep(5)
    assert await a.client.ask(requests.grants()) == []
    assert await total_given(c, "lab") == 1_000 * J


@simulated
async def test_client_that_resubmits_does_not_keep_the_ledger_from_its_home(world):
    a, b = await funded_cluster(world, "ab")
    await open_unaudited(a, "lab", "1 kJ")
    grant = await world.make_grant(a, "100 J", account="lab")
    await retire(a, b)
    await await_holder(b)
    first = await world.submit(a, "first", IDLE, via=b, grant=grant, funds="1 J")
    waiting = asyncio.create_task(world.wait(first, via=b))
    await a.start()
    assert (await waiting).outcome == "killed"
    await attempted(world.submit(a, "second", IDLE, via=b, grant=grant, funds="1 J"))
    await await_holder(a, b)
    assert [attempt.node for attempt in world.jobs["second"].attempts] in ([], [a])


@simulated
async def test_overdraft_stops_only_the_active_jobs_of_a_pinned_batch(world):
    a, b = await funded_cluster(world, "ab")
    await open_unaudited(a, "lab", "1 kJ")
    await retire(a, b)
    await await_holder(b)
    await world.make_grant(b, "800 J", account="lab")
    world.nats.stop()
    await a.start()
    terms = {"account": "lab", "funds": "500 J", "count": 20, "parallel": 1}
    batch = await world.submit(a, "sweep", IDLE, kind="command", **terms)
    world.nats.start()
    ended = await status_when(batch, lambda status: status.outcome)
    assert (ended.outcome, ended.batch.cancelled) == ("bankrupt", 18)


@simulated
async def test_adopted_batch_waits_for_the_credits_of_its_home(world):
    a, b = await funded_cluster(world, "ab")
    await open_unaudited(a, "lab", "10.3 J")
    await drain(a, b)
    terms = {"account": "lab", "funds": "2 J", "count": 5, "parallel": 1}
    batch = await world.submit(a, "sweep", Script((Compute(0.39),)), **terms)
    await a.stop()
    await await_holder(b)
    await drain(b, on=False)
    await status_when(batch, lambda status: not status.batch.queued, via=b)
    await asyncio.sleep(3)
    assert len(batch.members) == 4  # The last job needs the credits that are withheld for node a.
    await join(a)
    await await_holder(a, b)
    assert (await world.wait(batch)).batch.succeeded == 5


@simulated
async def test_adopted_result_does_not_hide_a_later_job_with_its_name(world):
    a, b = await funded_cluster(world, "ab")
    batch = await world.submit(a, "reused", SHORT, kind="command", count=2, parallel=2)
    await world.wait(batch)
    await asyncio.sleep(2)
    with pytest.MonkeyPatch.context() as patch:  # An earlier release accepts the name.
        patch.setattr("maxwell.cluster.http.submit._is_finished_batch", lambda _: False)
        await submit_as(world.define(b, "later", Script(exit_codes=(1,)), kind="command"), "reused")
    await b.client.ask(requests.wait("reused"))
    batch.is_over = True
    await retire(a, b)
    await await_holder(b)
    assert (await b.client.ask(requests.wait("reused"))).exit_code == 1


@simulated
async def test_daily_limit_counts_the_calls_of_both_home_and_adopter(world):
    a, b = await funded_cluster(world, "ab")
    await open_unaudited(a, "lab", "1 kJ", spend_max="1 USD/day")
    grant = await world.make_grant(a, "100 J", account="lab", spend_max="0.5 USD")
    script = Script((Sleep(2), Call(), Sleep(60)))
    await world.submit(a, "home", script, kind="command", account="lab")
    world.nats.partition("a")
    await await_holder(b)
    job = await world.submit(a, "adopter", Script((Call(),)), kind="command", grant=grant, via=b)
    await world.wait(job, via=b)
    world.nats.heal("a")
    await await_holder(a, b)
    (lab,) = (one for one in await a.client.ask(requests.accounts()) if one.name == "lab")
    assert lab.spent_today_microusd == 2 * Call().price.cost_microusd


@simulated
async def test_replacement_does_not_rerun_a_job_whose_start_was_not_published(world):
    (a,) = await funded_cluster(world, "a")
    job = await world.submit(a, "job", IDLE)
    await world.running(job)
    assert stored_rows(world)["job"].state == "reserved"
    a.destroy()
    a = await replace_machine(world, a)
    assert (await world.wait(job, via=a)).outcome == "lost"
