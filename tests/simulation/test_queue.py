"""A node takes a queued job only when it has room, and nothing waits forever."""

import asyncio
from collections import Counter

import pytest

from support.simulation.machine.programs import Compute, Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import (
    IDLE,
    SPIN,
    funded_cluster,
    running,
)

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("needs", "per_node"),
    [({}, 2), ({"cores": 2}, 1), ({"cores": "all"}, 1), ({"memory_max": "6 GiB"}, 1)],
)
@simulated
async def test_job_waits_for_cores_and_memory(world, needs, per_node):
    a, _ = await funded_cluster(world, "ab", cells=2)
    terms = {"kind": "carried", "funds": "1 kJ", "count": 6, "parallel": 6}
    batch = await world.submit(a, "j", SPIN, **terms, **needs)
    await asyncio.sleep(3)
    assert Counter(running(world).values()) == {"a": per_node, "b": per_node}
    await world.kill(batch.member(min(batch.members)))
    await asyncio.sleep(3)
    assert (len(running(world)), len(batch.members)) == (2 * per_node, 2 * per_node + 1)


@simulated
async def test_sleeping_job_frees_its_core_and_a_pinned_process_takes_one(world):
    (a,) = await funded_cluster(world, "a", cells=2)
    await world.submit(a, "pinned", SPIN, kind="command", funds="1 kJ")
    await asyncio.sleep(1)
    for name, script in (("asleep", IDLE), ("busy", SPIN), ("waits", SPIN)):
        await world.submit(a, name, script, funds="1 kJ")
    await asyncio.sleep(3)
    assert [*running(world)] == ["pinned", "asleep", "busy"]


@simulated
async def test_siblings_of_a_sleeping_job_free_their_cores_at_once(world):
    a, _ = await funded_cluster(world, "ab", cells=1)
    await world.submit(a, "j", IDLE, kind="carried", funds="10 J", count=20, parallel=20)
    await asyncio.sleep(3)  # Ten waits of half a second would take longer.
    jobs = Counter(running(world).values())
    assert jobs.total() == 20
    assert min(jobs["a"], jobs["b"]) >= 7


@simulated
async def test_jobs_that_sleep_briefly_and_then_compute_keep_their_cores(world):
    (a,) = await funded_cluster(world, "a", cells=1)
    await world.submit(a, "unrelated", IDLE, kind="carried", funds="10 J")
    await asyncio.sleep(1)
    script = Script((Sleep(0.2), Compute(10**5)))
    await world.submit(a, "j", script, kind="carried", funds="1 kJ", count=4, parallel=4)
    await asyncio.sleep(2)
    assert len(running(world)) == 2


@simulated
async def test_sibling_of_a_sleeping_job_keeps_its_core_while_it_computes(world):
    (a,) = await funded_cluster(world, "a", cells=1)
    script = Script((Compute(2), Sleep(10**5)))
    await world.submit(a, "j", script, kind="carried", funds="1 kJ", count=4, parallel=4)
    await asyncio.sleep(4)
    assert len(running(world)) == 2


@pytest.mark.parametrize("terms", [{}, {"count": 1, "parallel": 1}], ids=["job", "batch"])
@simulated
async def test_retries_visit_other_nodes_first(world, terms):
    a, _, _ = await funded_cluster(world, "abc")
    script = Script(exit_codes=(1, 1, 1, 0))
    await world.wait(await world.submit(a, "j", script, restart="on-failure", retries=5, **terms))
    nodes = [attempt.node.name for job in world.all_jobs() for attempt in job.attempts]
    assert (sorted(nodes[:3]), nodes[3]) == (["a", "b", "c"], nodes[0])
