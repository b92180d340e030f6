"""A power cap slows jobs, and ends only those whose limit or account cannot pay the rent."""

import asyncio

import pytest

from maxwell.config.schema import MEMORY_MAX_BYTES_DEFAULT
from maxwell.market.rent import TAX_PER_KIB
from support.simulation.machine.programs import Allocate, Compute, Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import (
    IDLE,
    SHORT,
    SPIN,
    drain,
    join,
    open_unaudited,
    reserved,
    running,
)
from support.simulation.world import J

pytestmark = pytest.mark.slow

CAP = {"power": "3.5 W", "idle_power": "2 W"}
LARGE = Script((Allocate(200), Compute(10**5)))
"""Its rent is 82 mW."""
KINDS = [{"kind": "command"}, {"kind": "module", "top_up": True}]


async def capped(world, **settings):
    return (await world.cluster("a", is_member=False, **(CAP | settings)))[0]


async def exhaust(world, node, script=SPIN, **options):
    """Starts four busy jobs, and waits until they live on their account's income."""
    await world.submit(node, "busy", script, count=4, parallel=4, **options)
    await asyncio.sleep(60)
    assert len(running(world)) == 4
    assert node.ledger.balance("default") < 50 * J


def cpu_s(world):
    return sum(attempt.cpu_ns for job in world.all_jobs() for attempt in job.attempts) / 1e9


@simulated
async def test_jobs_outlast_a_burst_of_overhead_beside_short_tasks(world):
    node = await capped(world)
    await exhaust(world, node, LARGE, kind="command")
    await world.submit(node, "short", SHORT, count=900, parallel=16, kind="command")
    await asyncio.sleep(5)
    node.overhead_ns += 3 * 10**9  # Ten seconds of income.
    await asyncio.sleep(15)
    assert sum(name.startswith("busy") for name in running(world)) == 4


@pytest.mark.parametrize("options", KINDS)
@simulated
async def test_jobs_outlast_a_stalled_engine(world, options):
    node = await capped(world)
    await exhaust(world, node, **options)
    node.pause("engine")
    await asyncio.sleep(4)
    node.resume()
    before_s = cpu_s(world)
    await asyncio.sleep(20)
    assert len(running(world)) == 4
    assert cpu_s(world) - before_s > 5


@simulated
async def test_jobs_of_a_dollar_only_account_outlast_a_burst_of_overhead(world):
    node = await capped(world)
    await open_unaudited(node, "lab", "0 J", spend_max="1 USD/day")
    await exhaust(world, node, LARGE, kind="command", account="lab")
    node.overhead_ns += 3 * 10**9
    await asyncio.sleep(20)
    assert len(running(world)) == 4


@simulated
async def test_jobs_that_another_node_runs_share_the_income_of_their_account(world):
    (a,) = await world.cluster("a", **CAP)
    await join(b := world.add_node("b", cells=4))
    await asyncio.sleep(10)
    await drain(a)
    jobs = [
        await world.submit(a, name, Script((Compute(15),)), top_up=True, restart="lost")
        for name in "xyz"
    ]
    for job in jobs:
        assert (await world.wait(job)).exit_code == 0
        assert [attempt.node for attempt in job.attempts] == [b]


@simulated
async def test_batch_starts_no_more_tasks_than_the_income_can_house(world):
    node = await capped(world)
    await open_unaudited(node, "lab", f"{node.ledger.balance('default')} uJ")
    task = Script((Allocate(1_700), Sleep(200)))  # Its rent is 682 mW.
    batch = await world.submit(node, "job", task, count=4, parallel=4, kind="command")
    await world.wait(batch)
    assert [member.attempts[0].exit_code for member in batch.members.values()] == [0] * 4


@simulated
async def test_job_ends_if_the_income_cannot_pay_its_rent(world):
    node = await capped(world)
    job = await world.submit(node, "job", Script((Allocate(7_500), Sleep(10**5))), kind="command")
    status = await world.wait(job)
    assert (status.outcome, status.cause) == ("bankrupt", "budget_exhausted")


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"kind": "command", "energy_max": "150 J"}, "energy_max"),
        ({"kind": "module", "top_up": True, "energy_max": "150 J"}, "energy_max"),
        ({"kind": "module", "funds": "30 J"}, "budget_exhausted"),
    ],
)
@simulated
async def test_job_still_ends_at_its_own_limit(world, options, cause):
    status = await world.wait(await world.submit(await capped(world), "job", SPIN, **options))
    assert (status.outcome, status.cause) == ("bankrupt", cause)


@simulated
async def test_first_dollar_only_accounts_leave_savings_for_the_others(world):
    node = await capped(world)
    for name in "wxyz":
        await open_unaudited(node, name, "0 J", spend_max="1 USD/day")
    for name in "wxyz":
        await world.submit(node, name, IDLE, count=8, parallel=8, kind="command", account=name)
    await asyncio.sleep(2)
    assert len(running(world)) == 32


async def capped_home_and_peer(world):
    """Returns a node with a small cap whose jobs all run on a peer."""
    (a,) = await world.cluster("a", **CAP)
    await join(world.add_node("b", cells=16))
    await asyncio.sleep(10)
    await drain(a)
    return a


@pytest.mark.parametrize("restart", ["never", "lost"])
@pytest.mark.parametrize("account", ["default", "lab"])
@simulated
async def test_small_jobs_start_together_on_another_node(world, account, restart):
    a = await capped_home_and_peer(world)
    await open_unaudited(a, "lab", "0 J", spend_max="1 USD/day")
    agent = Script((Compute(0.02), Sleep(30), Compute(0.02)))
    options = {"kind": "carried", "account": account, "restart": restart}
    batch = await world.submit(a, "agents", agent, count=16, parallel=16, **options)
    await asyncio.sleep(10)
    assert list(running(world).values()) == ["b"] * 16
    assert (await world.wait(batch)).batch.succeeded == 16


@pytest.mark.parametrize(
    "script",
    [Script((Sleep(5), Compute(10))), Script((Sleep(5), Allocate(1_700), Sleep(60)))],
    ids=["cpu", "memory"],
)
@simulated
async def test_job_on_another_node_outgrows_its_small_reservation(world, script):
    a = await capped_home_and_peer(world)
    await open_unaudited(a, "lab", f"{a.ledger.balance('default') - 2 * J} uJ")
    job = await world.submit(a, "job", script, kind="carried")
    assert (await world.wait(job)).exit_code == 0
    assert [attempt.node.name for attempt in job.attempts] == ["b"]


@simulated
async def test_job_on_another_node_spends_only_what_its_account_has_reserved(world):
    a = await capped_home_and_peer(world)
    await open_unaudited(a, "lab", f"{a.ledger.balance('default') - 5 * J} uJ")
    await world.submit(a, "busy", SPIN, count=4, parallel=4, kind="carried")
    await asyncio.sleep(20)
    assert len(running(world)) == 4
    assert cpu_s(world) * 5 * J <= await reserved(a)


@pytest.mark.parametrize("is_remote", [False, True], ids=["local", "remote"])
@simulated
async def test_busy_modules_keep_the_bond_for_their_largest_memory(world, is_remote):
    node = await (capped_home_and_peer if is_remote else capped)(world)
    script = Script((Compute(15),))
    jobs = [await world.submit(node, name, script, top_up=True) for name in "xy"]
    await asyncio.sleep(20)
    assert len(running(world)) == 2
    for _ in range(50):
        await asyncio.sleep(0.1)
        for job in jobs:
            assert job.attempts[0].slot.purse >= TAX_PER_KIB * (MEMORY_MAX_BYTES_DEFAULT >> 10)
    for job in jobs:
        assert (await world.wait(job)).exit_code == 0
