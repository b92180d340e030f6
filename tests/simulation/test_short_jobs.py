"""A short job costs a cluster few commits, and its result still has two copies."""

import asyncio
import math
import sqlite3
from contextlib import closing

import pytest

from maxwell.cluster.jobs.kept_results import POLL_INTERVAL_S
from support.simulation.machine.programs import Compute, Script
from support.simulation.scenario import simulated
from support.simulation.steps import SHORT, funded_cluster

pytestmark = pytest.mark.slow

JOBS = 20


def copies(node):
    if not (index := node.state / "results.db").exists():
        return 0
    with closing(sqlite3.connect(index)) as database:
        return database.execute("SELECT COUNT(*) FROM results").fetchone()[0]


def commits(node):
    """Counts the commit frames in the write-ahead log of a node's results."""
    log = (node.state / "results.db-wal").read_bytes()
    frame_bytes = 24 + int.from_bytes(log[8:12])
    return sum(any(log[start + 4 : start + 8]) for start in range(32, len(log), frame_bytes))


@simulated
async def test_each_copy_of_a_result_costs_one_commit(world):
    a, b = await funded_cluster(world, "ab")
    await world.wait(await world.submit(a, "first", SHORT))
    a_before, b_before, start_s = commits(a), commits(b), world.loop.time()
    for number in range(JOBS):
        await world.wait(await world.submit(a, f"j{number}", SHORT))
        assert copies(a) == copies(b) == number + 2
    polls = math.ceil((world.loop.time() - start_s) / POLL_INTERVAL_S)
    assert commits(a) - a_before <= JOBS + polls < 2 * JOBS
    assert commits(b) - b_before == JOBS


@simulated
async def test_successive_jobs_stay_on_their_home_node(world):
    a, _ = await funded_cluster(world, "ab")
    for number in range(JOBS):
        job = await world.submit(a, f"j{number}", Script((Compute(0.3),)), funds="5 J")
        assert (await world.wait(job)).node == "a"


@pytest.mark.parametrize("crashes_after_s", [0, 2 * POLL_INTERVAL_S])
@simulated
async def test_lost_copy_is_replaced_whether_or_not_its_peer_was_recorded(world, crashes_after_s):
    a, b, c = await funded_cluster(world, "abc")
    await world.wait(await world.submit(a, "j", SHORT))
    assert [copies(node) for node in (a, b, c)] == [1, 1, 0]
    await asyncio.sleep(crashes_after_s)
    a.crash_api()
    b.destroy()
    await world.until(lambda: copies(c) == 1, timeout_s=120, interval_s=1)
