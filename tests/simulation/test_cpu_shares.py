"""Verdicts decide how judged batches share a power cap, or full cores."""

import asyncio
from functools import partial

import pytest

from maxwell.records.batch_holds import HOLD_REASONS
from support.simulation.machine.programs import Allocate, Compute, Script, Sleep
from support.simulation.rivals import define_judged, submit_judged
from support.simulation.scenario import simulated
from support.simulation.steps import IDLE, SPIN, drain, open_unaudited, submit_as
from support.simulation.world import World

pytestmark = pytest.mark.slow

CAP = {"power": "3.5 W", "idle_power": "2 W"}
"""It pays for 0.3 of a core."""
SUPPLIES = [pytest.param(CAP, id="cap"), pytest.param({}, id="cores")]


async def standalone(world, **settings):
    return (await world.cluster("a", is_member=False, **settings))[0]


async def useful(world, node, name="useful", count=200, exit_code=0, unit_s=0, **options):
    """Submits tasks of unequal length, so that some always want a core."""
    unit_s = unit_s or (0.05 if node.config.power_mw else 0.4)
    scripts = [Script((Compute(unit_s * (2 + n % 5)),), (exit_code,)) for n in range(count)]
    return await submit_judged(world, node, name, scripts, **{"parallel": 4} | options)


async def spin(world, node, **options):
    return await submit_judged(world, node, "spin", [SPIN] * 4, **options)


def cpu_s(batch):
    return sum(one.cpu_ns for job in batch.members.values() for one in job.attempts) / 1e9


async def shares(*batches, after_s=30, duration_s=20):
    """Returns each batch's part of the CPU time in an interval."""
    await asyncio.sleep(after_s)
    before = [cpu_s(batch) for batch in batches]
    await asyncio.sleep(duration_s)
    used = [cpu_s(batch) - start for batch, start in zip(batches, before, strict=True)]
    return [one / sum(used) for one in used]


@pytest.mark.parametrize("supply", SUPPLIES)
@pytest.mark.parametrize("account", ["default", "lab"])
@simulated
async def test_batch_that_spins_falls_behind_but_keeps_its_share(world, supply, account):
    node = await standalone(world, **supply)
    await open_unaudited(node, "lab", "0 J", spend_max="1 USD/day")
    spinning = await spin(world, node, account=account)
    share, _ = await shares(spinning, await useful(world, node, account=account), duration_s=60)
    assert 1 / 32 < share < 1 / 6  # A seventeenth, in bursts.
    assert all(job.attempts[0].is_running for job in spinning.members.values())


@simulated
async def test_batch_that_spins_does_not_use_up_the_savings_before_the_first_verdict(world):
    node = await standalone(world, **CAP)
    spinning = await spin(world, node)
    agent = Script((Compute(0.03), Sleep(3)))
    agents = await submit_judged(world, node, "agents", [agent] * 300, parallel=16)
    await asyncio.sleep(30)
    assert cpu_s(spinning) < cpu_s(agents)
    assert (await world.status(agents)).batch.succeeded > 100


@pytest.mark.parametrize("supply", SUPPLIES)
@simulated
async def test_batch_that_solves_nothing_starts_fewer_tasks(world, supply):
    node = await standalone(world, **supply)
    poor = await useful(world, node, "poor", exit_code=1)
    share, _ = await shares(poor, await useful(world, node), duration_s=60)
    assert 1 / 20 < share < 1 / 6
    status = await world.status(poor)
    assert status.reason == HOLD_REASONS["weight"]
    assert (status.batch.standing.resource, status.batch.standing.leader) == ("cpu", "useful")
    assert not any(job.funds.gets_only_rent for job in node.daemon.engine.processes)


@pytest.mark.parametrize("supply", SUPPLIES)
@pytest.mark.parametrize(
    ("settings", "options"),
    [
        ({}, {"deadline": "1 h"}),
        ({}, {"judge": None}),
        ({}, {"urgency": 0.5}),
        ({"verdict_weights": "off"}, {}),
    ],
    ids=["timeout", "no judge", "urgency", "off"],
)
@simulated
async def test_weights_leave_some_jobs_their_share(world, supply, settings, options):
    node = await standalone(world, **supply, **settings)
    share, _ = await shares(await spin(world, node, **options), await useful(world, node))
    assert share > 1 / 3


@pytest.mark.parametrize("supply", SUPPLIES)
@simulated
async def test_equal_batches_get_equal_shares(world, supply):
    node = await standalone(world, **supply)
    share, _ = await shares(await useful(world, node, "x"), await useful(world, node, "y"))
    assert 0.4 < share < 0.6


@pytest.mark.parametrize("supply", SUPPLIES)
@simulated
async def test_losing_only_delays(world, supply):
    node = await standalone(world, **supply)
    slow = await submit_judged(world, node, "slow", [Script((Compute(5),))] * 3)
    await world.wait(await useful(world, node, count=60))
    assert (await world.wait(slow)).batch.succeeded == 3


@simulated
async def test_loser_uses_the_cores_that_the_winner_leaves_idle(world):
    node = await standalone(world)
    spinning = await spin(world, node)
    agent = Script((Compute(0.01), Sleep(1)))
    await submit_judged(world, node, "agents", [agent] * 300, parallel=2)
    await asyncio.sleep(30)
    assert cpu_s(spinning) > 0.8 * 2 * 30


@pytest.mark.parametrize("supply", SUPPLIES)
def test_batch_that_runs_alone_is_no_slower(supply):
    async def progress_s(world, setting):
        batch = await useful(world, await standalone(world, verdict_weights=setting, **supply))
        await asyncio.sleep(20)
        return cpu_s(batch)

    weighted_s, plain_s = (
        World().run(partial(progress_s, setting=setting)) for setting in ("account", "off")
    )
    assert weighted_s > 0.98 * plain_s


@pytest.mark.parametrize("supply", SUPPLIES)
@pytest.mark.parametrize(
    "loser", [spin, partial(useful, name="poor", exit_code=1)], ids=["spin", "poor"]
)
def test_work_without_a_judge_gets_no_less_than_without_weights(supply, loser):
    """It gets more, because its jobs also divide what the losing batch leaves."""

    async def progress_s(world, setting):
        node = await standalone(world, verdict_weights=setting, **supply)
        await loser(world, node)
        await useful(world, node)
        plain = await useful(world, node, "plain", judge=None)
        await asyncio.sleep(40)
        return cpu_s(plain)

    weighted_s, plain_s = (
        World().run(partial(progress_s, setting=setting)) for setting in ("account", "off")
    )
    assert weighted_s >= plain_s


@simulated
async def test_node_claims_fewer_tasks_of_a_batch_that_solves_nothing(world):
    a, _ = await world.cluster("a", "b", cells=6)
    await drain(a)
    options = {"kind": "carried", "count": 60, "parallel": 8, "unit_s": 1}
    poor = await useful(world, a, "poor", exit_code=1, **options)
    share, _ = await shares(poor, await useful(world, a, **options), duration_s=15)
    assert 1 / 20 < share < 1 / 3


@simulated
async def test_queued_tasks_of_a_losing_batch_do_not_hold_up_the_winner(world):
    a, _ = await world.cluster("a", "b", cells=12)
    await drain(a)
    options = {"kind": "carried", "count": 300, "parallel": 36, "unit_s": 1}
    winner = await useful(world, a, **options)
    poor = await useful(world, a, "poor", exit_code=1, **options)
    share, _ = await shares(poor, winner, after_s=25, duration_s=25)
    assert 1 / 20 < share < 1 / 5


@pytest.mark.parametrize(("supply", "least"), [(CAP, 1 / 25), ({}, 1 / 3)], ids=["cap", "cores"])
@simulated
async def test_loser_does_not_yield_to_other_work_while_the_winner_sleeps(world, supply, least):
    node = await standalone(world, **supply)
    spinning = await spin(world, node)
    agent = Script((Compute(0.002), Sleep(1)))
    await submit_judged(world, node, "agents", [agent] * 300, parallel=2)
    other = await submit_judged(world, node, "other", [SPIN] * 4, judge=None)
    share, _ = await shares(spinning, other, after_s=80, duration_s=40)
    assert share > least


@simulated
async def test_rent_of_a_delay_does_not_take_a_task_to_its_limit(world):
    node = await standalone(world)
    await useful(world, node, count=400)
    large = Script((Allocate(1_000), Compute(15)))  # It needs 75 J, and 0.4 W for its rent.
    limited = await submit_judged(world, node, "limited", [large] * 4, energy_max="115 J")
    assert (await world.wait(limited)).batch.succeeded == 4


async def replace_debtor(world, node, kind="command", **options):
    """Ends the batch `again` far beyond its share, and returns a new batch with that name."""
    await useful(world, node, count=400, kind=kind)
    long = Script((Compute(3),), (1,))
    debtor = await submit_judged(world, node, "again", [long] * 2, deadline="1 h", kind=kind)
    await world.wait(debtor)
    for job in debtor.members.values():
        job.row_id = "replaced"
    node.daemon.services.batches.archive.forget("again")  # As if newer batches had evicted it.
    namesake = define_judged(world, node, "namesake", [IDLE] * 2, kind=kind, **options)
    await submit_as(namesake, "again")
    return namesake


@pytest.mark.parametrize("options", [{}, {"judge": None}], ids=["judged", "no judge"])
@simulated
async def test_batch_inherits_no_debt_from_its_namesake(world, options):
    namesake = await replace_debtor(world, await standalone(world, **CAP), **options)
    await asyncio.sleep(1)
    assert len(namesake.members) == 2


@simulated
async def test_peer_does_not_take_a_batch_without_a_judge_for_its_namesake(world):
    a, b = await world.cluster("a", "b", **CAP)
    await drain(a)
    namesake = await replace_debtor(world, a, "carried", judge=None)
    await world.until(lambda: namesake.members, timeout_s=60)
    assert b.daemon.engine.cpu_shares.starts("again") is None
