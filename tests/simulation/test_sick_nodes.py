"""A node that is out of space or cannot start jobs steps aside, and returns once it recovers."""

import asyncio
import errno
from types import SimpleNamespace

import pytest

from maxwell.client import requests
from maxwell.cluster.node_list_format import node_lines
from support.simulation.machine.programs import Call, Script, Sleep, Write
from support.simulation.machine.supervisors import ScriptedForkClient
from support.simulation.scenario import simulated
from support.simulation.steps import SHORT, await_holder, drained, funded_cluster, join, refused
from support.simulation.world import J

pytestmark = pytest.mark.slow

FULL = "the disk is full"
CARRIED = {"kind": "carried", "restart": "lost"}


async def problems(node):
    return {name: row.problem for name, row in (await node.client.nodes()).items() if row.problem}


async def await_recovery(node):
    async def is_healthy():
        return not await problems(node)

    await node.world.until(is_healthy, timeout_s=120, interval_s=1)


@pytest.mark.parametrize("fault", ["is_on_reserve", "is_full"])
@pytest.mark.parametrize("victim", ["a", "b"])
@simulated
async def test_batch_finishes_while_a_disk_stays_full(world, victim, fault):
    a, b, c = await world.cluster("a", "b", "c", cells=1)
    sick = world.nodes[victim]
    batch = await world.submit(a, "many", Script((Sleep(3),)), count=30, parallel=4, **CARRIED)
    waiting = asyncio.create_task(world.wait(batch))
    await world.until(lambda: len(batch.members) >= 6)
    setattr(sick.disk, fault, True)
    assert (await waiting).batch.succeeded == 30
    assert await problems(c) == {victim: FULL}
    await await_holder(b if sick is a else c, c, home=victim)
    listed = await c.client.ask(requests.processes(ended=True))
    assert [one.batch.succeeded for one in listed if one.batch] == [30]
    setattr(sick.disk, fault, False)
    await await_recovery(c)
    await await_holder(sick, c, home=victim)
    assert (await world.wait(batch)).batch.succeeded == 30


@simulated
async def test_running_batch_returns_with_the_accounts(world):
    a, b = await funded_cluster(world, "ab")
    await world.open_account(a, "lab", 10_000 * J)
    terms = {"count": 40, "parallel": 2, "account": "lab", **CARRIED}
    batch = await world.submit(a, "many", Script((Sleep(3),)), via=b, **terms)
    a.disk.is_on_reserve = True
    await await_holder(b, a)
    lines = node_lines(list((await b.client.nodes()).values()), None)
    assert lines[-1] == f"a takes no work: {FULL}"
    sample = f'member_problem_info{{member="a",reason="{FULL}"}} 1'
    assert sample in await b.client.ask(requests.ApiRequest("GET", "/metrics", str))
    with refused("MX2007", FULL):
        await world.submit(a, "pinned", SHORT, kind="command")
    a.disk.is_on_reserve = False
    await await_holder(a, b)
    assert (await world.status(batch)).outcome is None
    assert (await world.wait(batch)).batch.succeeded == 40


@simulated
async def test_accounts_skip_a_sick_successor_and_stay_without_a_healthy_one(world):
    a, b, c = await funded_cluster(world, "abc")
    a.disk.is_on_reserve = True
    await await_holder(b)
    b.disk.is_on_reserve = True
    await await_holder(c)
    await await_holder(c, home="b")
    c.disk.is_on_reserve = True
    await asyncio.sleep(30)
    for node in (a, b, c):
        await await_holder(node, home=node.name)


@simulated
async def test_disk_that_keeps_filling_does_not_move_the_accounts_back(world):
    a, b = await funded_cluster(world, "ab")
    a.disk.is_on_reserve = True
    await await_holder(b)
    for step in range(12):
        a.disk.is_on_reserve = bool(step % 2)
        await asyncio.sleep(5)
        row = (await b.client.nodes())["a"]
        assert (row.state, row.accounts_on) == ("draining", "b")


@pytest.mark.parametrize("fault", ["is_on_reserve", "is_full"])
@simulated
async def test_job_that_fills_its_disk_is_retried_elsewhere(world, fault):
    a, b = await funded_cluster(world, "ab")
    script = Script((Write("scratch"), Sleep(2)), exit_codes=(1, 0))
    async with drained(a):
        job = await world.submit(a, "big", script, kind="carried", restart="on-failure")
        first = await world.running(job)
    scratch = first.supervisor.cwd / "scratch"
    await world.until(scratch.exists)
    for _ in range(90):
        setattr(b.disk, fault, scratch.exists())
        await asyncio.sleep(1)
    assert (first.node, first.exit_code) == (b, 1)
    assert [attempt.node for attempt in job.attempts] == [b, a]
    assert ((await world.wait(job)).exit_code, await problems(a)) == (0, {})


@simulated
async def test_job_that_fills_every_disk_ends_and_leaves_the_nodes_in_service(world):
    nodes = await funded_cluster(world, "abc")
    script = Script((Write("scratch"), Sleep(2)), exit_codes=(1,))
    job = await world.submit(nodes[0], "big", script, **CARRIED)
    for _ in range(120):
        for node in nodes:
            node.disk.is_on_reserve = any(node.state.glob("jobs/*/scratch"))
        await asyncio.sleep(0.25)
        assert not any(row.accounts_on for row in (await nodes[0].client.nodes()).values())
    assert len(job.attempts) == 3
    assert (await world.wait(job)).outcome is not None
    assert await problems(nodes[0]) == {}


@simulated
async def test_job_that_keeps_its_disk_full_is_stopped(world, monkeypatch):
    a, b = await funded_cluster(world, "ab")
    async with drained(a):
        job = await world.submit(a, "big", Script((Sleep(60),)), **CARRIED)
        directory = (await world.running(job)).supervisor.cwd
    (directory / "scratch").write_bytes(bytes(200_000))
    usage = SimpleNamespace(total=1 << 20, free=0)
    monkeypatch.setattr("shutil.disk_usage", lambda _: usage)
    b.disk.is_on_reserve = True
    await world.until(lambda: not directory.exists(), timeout_s=20, interval_s=0.5)
    b.disk.is_on_reserve = False
    assert (await world.wait(job)).exit_code == 0
    assert [attempt.node for attempt in job.attempts] == [b, a]


@simulated
async def test_results_wait_for_a_disk_that_is_briefly_full(world):
    a, _ = await funded_cluster(world, "ab")
    async with drained(a):
        job = await world.submit(a, "job", Script((Sleep(2), Write("out"))), **CARRIED)
        await world.running(job)
    a.disk.is_on_reserve = True
    await asyncio.sleep(20)
    a.disk.is_on_reserve = False
    assert (await world.wait(job)).outcome == "finished"
    assert (world.root / "work/out").read_text()


@simulated
async def test_results_arrive_once_a_disk_that_stayed_full_has_room(world):
    a, b, _ = await funded_cluster(world, "abc")
    async with drained(a):
        job = await world.submit(a, "job", Script((Sleep(2), Write("out"))), **CARRIED)
        await world.running(job)
    a.disk.is_on_reserve = True
    status = await world.wait(job, via=b)
    assert (status.outcome, status.cause) == ("finished", "exited")
    a.disk.is_on_reserve = False
    await await_recovery(b)
    assert (await world.wait(job, via=b)).outcome == "finished"
    assert (world.root / "work/out").read_text()
    assert "results not delivered: node a cannot write to its disk" in status.warnings


@simulated
async def test_batch_is_written_back_once_a_disk_that_stayed_full_has_room(world):
    a, b, _ = await funded_cluster(world, "abc")
    script = Script((Sleep(2), Write("out{MAXWELL_INDEX}")))
    async with drained(a):
        batch = await world.submit(a, "many", script, count=6, parallel=2, **CARRIED)
        await world.until(lambda: batch.members)
        await asyncio.sleep(1)
    a.disk.is_on_reserve = True
    await await_holder(b)
    assert (await world.wait(batch, via=b)).batch.succeeded == 6
    a.disk.is_on_reserve = False
    await await_recovery(b)
    await await_holder(a, b)
    status = await world.wait(batch)
    assert (status.exit_code, status.batch.succeeded) == (0, 6)
    assert len(list(world.root.glob("work/out*"))) == 6


@simulated
async def test_node_that_cannot_start_jobs_steps_aside_and_returns(world):
    a, b = await funded_cluster(world, "ab")
    (b.state / "jobs").touch()
    batch = await world.submit(a, "many", Script((Sleep(2),)), count=20, parallel=3, **CARRIED)
    assert (await world.wait(batch)).batch.succeeded == 20
    assert (await problems(a))["b"].startswith("jobs fail to start: ")
    await await_holder(a, home="b")
    (b.state / "jobs").unlink()
    await await_recovery(a)
    await await_holder(b, home="b")
    async with drained(a):
        assert (await world.wait(await world.submit(a, "job", SHORT, **CARRIED))).node == "b"


@pytest.mark.parametrize("is_node_at_fault", [True, False])
@simulated
async def test_only_failures_of_the_node_itself_count(world, monkeypatch, is_node_at_fault):
    def spawn(client, cwd, *rest):
        if client._node.name != "b":
            return working(client, cwd, *rest)
        raise OSError(errno.EIO, "I/O error", None if is_node_at_fault else cwd)

    working = ScriptedForkClient.spawn
    monkeypatch.setattr(ScriptedForkClient, "spawn", spawn)
    a, _ = await funded_cluster(world, "ab")
    terms = {"kind": "carried", "restart": "lost" if is_node_at_fault else "on-failure"}
    batch = await world.submit(a, "many", Script((Sleep(2),)), count=20, parallel=3, **terms)
    assert (await world.wait(batch)).batch.succeeded == 20
    assert list(await problems(a)) == (["b"] if is_node_at_fault else [])


@simulated
async def test_batch_that_starts_nowhere_takes_no_node_out(world, monkeypatch):
    def unpack(*_):
        raise PermissionError(13, "Permission denied")

    a, _ = await funded_cluster(world, "ab")
    monkeypatch.setattr("maxwell.cluster.jobs.workdir_transfer.extract_all", unpack)
    batch = await world.submit(a, "many", SHORT, count=20, parallel=4, **CARRIED)
    assert (await world.wait(batch)).batch.failed == 20
    await asyncio.sleep(15)
    assert await problems(a) == {}


@simulated
async def test_sick_node_that_restarts_leaves_its_accounts_with_the_peer(world):
    a, b = await funded_cluster(world, "ab")
    a.disk.is_on_reserve = True
    await await_holder(b)
    a.crash_api()
    await asyncio.sleep(2)
    await join(a)
    for _ in range(10):
        await asyncio.sleep(1)
        assert (await b.client.nodes())["a"].accounts_on == "b"


@pytest.mark.parametrize(("restart", "nodes"), [("lost", ["a", "b"]), ("never", ["a"])])
@simulated
async def test_agent_on_a_home_that_hands_over_its_accounts_finishes(world, restart, nodes):
    a, b = await world.cluster("a", "b")
    await world.make_grant(a, "1 J")
    async with drained(b):
        script = Script((Call(), Sleep(2)) * 10)
        job = await world.submit(a, "agent", script, kind="carried", restart=restart)
        await world.running(job)
    a.disk.is_on_reserve = True
    await await_holder(b)
    await world.until(lambda: job.attempts[-1].exit_code == 0, timeout_s=120)
    assert [attempt.node.name for attempt in job.attempts] == nodes
    assert {grant.node for grant in await b.client.ask(requests.grants())} == {"b"}
    a.disk.is_on_reserve = False


@simulated
async def test_change_waits_for_the_accounts_of_a_node_that_has_just_recovered(world):
    a, b = await funded_cluster(world, "ab")
    grant = await world.make_grant(a, "1 J")
    a.disk.is_on_reserve = True
    await await_holder(b)
    a.disk.is_on_reserve = False
    await world.next_note("a api: maxwell: taking jobs again", timeout_s=60)
    await a.client.ask(requests.limit_account("default", "1 USD/day"))
    await world.revoke(a, grant)
    assert not await b.client.ask(requests.grants())
