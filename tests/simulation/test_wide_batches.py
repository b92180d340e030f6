"""`--parallel` has no ceiling, and a running job adds little to the work of its account's node."""

import asyncio
import sys

import pytest

from maxwell.client import requests
from maxwell.cluster.core.state_schema import JobRow
from maxwell.cluster.http.batches.jobs import BatchJob
from maxwell.cluster.jobs.remote_billing import RemoteBilling
from maxwell.cluster.jobs.remote_top_up import RemoteTopUps
from maxwell.cluster.jobs.reservation_client import ReservationClient
from maxwell.config.batches import PARALLEL_MAX
from support.simulation.machine.processes import CURRENT
from support.simulation.machine.programs import Script, Sleep
from support.simulation.scenario import simulated
from support.simulation.steps import IDLE, await_holder, drain, funded_cluster, running, stored_rows
from support.simulation.world import J, World

pytestmark = pytest.mark.slow

WIDE = {"count": 4, "parallel": PARALLEL_MAX, "funds": "10 J", "restart": "lost"}
NAP = Script((Sleep(6),))


def stored_indexes(node):
    """Returns how many running jobs the stored cursors list, and how many have their own rows."""
    persistent = node.daemon._stores.persistent
    listed = sum(len(cursor.active) for cursor in persistent.batch_cursors.load().values())
    return listed, len(persistent.batch_active.load())


async def start(world, node):
    batch = await world.submit(node, "wide", NAP, **WIDE)
    await world.until(lambda: len(running(world)) == 4)
    await asyncio.sleep(1)
    assert stored_indexes(node) == (0, 4)
    return batch


@pytest.mark.parametrize("is_member", [False, True])
@simulated
async def test_wide_batch_continues_after_a_crash(world, is_member):
    (a,) = await funded_cluster(world, "a", is_member=is_member)
    batch = await start(world, a)
    a.crash()
    await a.start()
    await asyncio.sleep(2)
    assert (await world.wait(batch)).batch.succeeded == 4
    assert stored_indexes(a) == (0, 0)


@simulated
async def test_wide_batch_is_taken_over_and_returned(world):
    a, b = await funded_cluster(world, "ab")
    batch = await start(world, a)
    a.crash()
    await await_holder(b)
    await asyncio.sleep(2)
    await a.start()
    await await_holder(a, b)
    assert (await world.wait(batch)).batch.succeeded == 4
    assert stored_indexes(a) == stored_indexes(b) == (0, 0)


def lines_for_four_jobs(running_count):
    """Counts the lines that the home node executes for running jobs while four others run."""
    lines = 0

    def on_line(frame, _event, _arg):
        nonlocal lines
        values = frame.f_locals.values()
        names = (getattr(v, "name", "") if type(v) in (JobRow, BatchJob) else v for v in values)
        lines += any(type(name) is str and name.startswith("wide-") for name in names)
        return on_line

    def on_call(frame, _event, _arg):
        is_home = (process := CURRENT.get()) and process.name.startswith("a ")
        is_product = is_home and frame.f_globals.get("__name__", "").startswith("maxwell.")
        return on_line if is_product else None

    async def scenario(world):
        a, _ = await funded_cluster(world, "ab", cells=4)
        await drain(a)
        terms = WIDE | {"kind": "carried"}
        await world.submit(a, "wide", IDLE, **terms | {"count": running_count})
        await world.until(lambda: len(running(world)) == running_count, interval_s=1)
        await asyncio.sleep(5)
        await world.submit(a, "short", Script(), **terms)
        tracer = sys.gettrace()
        sys.settrace(on_call)
        try:
            await asyncio.sleep(3)
        finally:
            sys.settrace(tracer)
        assert (await world.status(world.jobs["short"])).batch.succeeded == 4

    World().run(scenario)
    return lines


def test_running_jobs_add_no_work_to_a_start_or_an_exit(monkeypatch):
    # These two searches for lost updates have a bounded rate, which few jobs do not reach.
    monkeypatch.setattr("maxwell.cluster.core.job_watch.REREAD_MS_MIN", 60_000)
    monkeypatch.setattr("maxwell.cluster.jobs.reservation_client.SWEEP_INTERVAL_MS", 60_000)
    assert lines_for_four_jobs(12) == lines_for_four_jobs(1) == 0


@simulated
async def test_restartable_jobs_share_the_reservations_for_their_next_attempts(world):
    a, _ = await funded_cluster(world, "ab", cells=4)
    await drain(a)
    await world.submit(a, "wide", IDLE, **WIDE | {"count": 12, "parallel": 12})
    await asyncio.sleep(6)
    assert sum(bool(row.lives and row.grants) for row in stored_rows(world).values()) == 12
    assert len(await a.client.ask(requests.grants())) <= 4


@simulated
async def test_sleeping_job_does_not_keep_asking_a_small_account_for_more(world, monkeypatch):
    sent, request = [], RemoteTopUps._request
    monkeypatch.setattr(RemoteTopUps, "_request", lambda *args: sent.append(1) or request(*args))
    a, _ = await funded_cluster(world, "ab")
    await world.open_account(a, "lab", 100 * J)
    await drain(a)
    await world.submit(a, "job", IDLE, kind="carried", account="lab", funds="1 J", top_up=True)
    await asyncio.sleep(10)
    assert 1 <= len(sent) <= 2


@simulated
async def test_running_jobs_rarely_ask_a_small_account_for_their_next_attempts(world, monkeypatch):
    a, _ = await funded_cluster(world, "ab", cells=4)
    await world.open_account(a, "lab", 45 * J)
    await drain(a)
    await world.submit(a, "wide", IDLE, account="lab", **WIDE)
    await world.until(lambda: len(running(world)) == 4)
    sent, reserve = [], ReservationClient._reserve
    monkeypatch.setattr(
        ReservationClient, "_reserve", lambda *all_: sent.append(1) or reserve(*all_)
    )
    visits, maintain = [], RemoteBilling._maintain
    monkeypatch.setattr(
        RemoteBilling, "_maintain", lambda *all_: visits.append(1) or maintain(*all_)
    )
    await asyncio.sleep(20)
    assert 2 <= len(sent) <= 4
    assert len(visits) <= 2 * WIDE["count"]
