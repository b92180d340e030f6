"""Inputs, results and logs reach their readers, whichever nodes fail in between."""

import asyncio
import shutil
import sqlite3
import tempfile
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from maxwell.cluster.jobs import result_store
from support.simulation.lost_machines import replace_machine
from support.simulation.machine.programs import Call, Script, Sleep, Write
from support.simulation.outages import (
    OUTAGES,
    STOPS,
    await_down,
    come_back,
    draw_cluster,
    ending,
    expect,
    go_down,
    only_on,
    soon,
)
from support.simulation.steps import drain, refused, running
from support.simulation.stories import story
from support.simulation.tasks import TaskBatch
from support.simulation.world import J

WRITES = Script((Sleep(2), Write("out{MAXWELL_INDEX}")))
LOSSES = (*OUTAGES, "destroy")
SUCCESS = ("finished", 0)


def _files(directory):
    return {path.name: path.read_text() for path in directory.glob("out*")}


def _written(world):
    return {k: text for job in world.all_jobs() for k, text in job.attempts[-1].files.items()}


def _copies(node):
    """Returns the number of results on a node's disk."""
    if not (index := node.state / "results.db").is_file():
        return 0
    with closing(sqlite3.connect(index)) as database:
        return database.execute("SELECT COUNT(*) FROM results").fetchone()[0]


async def _submit(home, count, script=WRITES, **terms):
    (home.world.root / "work/input").write_text("input")
    terms = {"kind": "carried", "count": count, "parallel": count, **terms}
    return await home.world.submit(home, "j", script, **terms)


async def _check_download(via):
    """Checks that a node serves exactly each job's files, output and calls."""
    world, directory = via.world, Path(tempfile.mkdtemp())
    await via.client.download("j", directory)
    expect(_files(directory), _written(world))
    for job in world.all_jobs():
        last = job.attempts[-1]
        expect((directory / f"maxwell-logs/{job.name}.1.stdout").read_bytes(), last.output)
        expect(await via.client.get(f"/v1/processes/{job.name}/logs?text=1"), last.output)
        expect(len(await via.client.calls(job.name)), len(last.calls))


@story
async def results_are_copied_again_after_each_loss(world):
    rng = world.plan
    nodes, count = await draw_cluster(world, 3), rng.choice((2, 3, 10))
    script = Script((*rng.choice(((), (Call(),))), *WRITES.steps))
    async with only_on(nodes[0]):
        expect(await ending(await _submit(rng.choice(nodes), count, script)), SUCCESS)
    spare, first, second = sorted(rng.sample(nodes, 3), key=_copies)
    expect([*map(_copies, (spare, first, second))], [0, count, count])
    if rng.random() < 0.3:
        await go_down(second, ("crash", "crash_api", "stop"))
        await come_back(second)
    # The first repair often fails, in a way that changes nothing in the list of nodes.
    spare.disk.is_full = rng.random() < 0.6
    await go_down(first, LOSSES)
    await await_down(first, second)
    await asyncio.sleep(rng.uniform(2, 6))
    await come_back(spare)
    await soon(world, lambda: _copies(spare) == count, 60)
    await go_down(second, ("stop", "destroy"))
    await await_down(second, spare)
    for node in (first, second):
        await spare.client.remove(node)
    await asyncio.sleep(3)
    await _check_download(spare)


@story
async def write_back_waits_for_a_node_with_the_results(world):
    rng = world.plan
    origin, home, runner = await draw_cluster(world, 3)
    await world.open_account(home, "lab", 200 * J)
    await drain(origin, home)
    batch = await _submit(home, count := rng.randint(1, 3), via=origin, account="lab")
    await soon(world, lambda: len(running(world)) == count)
    await go_down(origin, ("stop", "stop", "crash", "partition"))
    expect(await ending(batch), SUCCESS)
    expect(_files(world.root / "work"), {})
    absent = rng.sample((home, runner), rng.choice((1, 2, 2)))
    for node in absent:
        await go_down(node, ("stop", "crash_engine"))
    await come_back(origin)
    await asyncio.sleep(rng.uniform(1, 8))
    if len(absent) == 2:
        await come_back(absent.pop(rng.randrange(2)))
    await soon(world, lambda: _files(world.root / "work") == _written(world))
    await come_back(absent[0])
    for job in (batch, *batch.members.values()):
        expect(await ending(job, origin), SUCCESS)
    await _check_download(origin)


@story
async def success_waits_for_a_second_copy(world):
    rng = world.plan
    runner, peer = await draw_cluster(world, 2)
    await drain(peer)
    batch = await _submit(runner, count := rng.randint(1, 2))
    await soon(world, lambda: len(running(world)) == count)
    if rng.random() < 0.4:
        peer.disk.is_full = peer.has_had_faults = True
    else:
        await go_down(peer, ("crash", "partition", "pause"))
    await asyncio.sleep(rng.uniform(4, 12))
    expect((await world.status(batch)).batch.succeeded, 0)
    await come_back(peer)
    expect(await ending(batch), SUCCESS)
    expect(_copies(peer), count)
    expect(_files(world.root / "work"), _written(world))
    await _check_download(peer)


@story
async def write_back_waits_for_space(world):
    rng = world.plan
    origin, runner, _ = await draw_cluster(world, 3)
    async with only_on(runner):
        job = await world.submit(origin, "j", Script((Sleep(2), Write("out"))), kind="carried")
        await world.running(job)
    origin.disk.is_full = origin.has_had_faults = True
    await asyncio.sleep(rng.choice((5, 15, 70)))
    await come_back(origin)
    await soon(world, lambda: _files(world.root / "work") == _written(world), 40)
    expect(await ending(job, runner), SUCCESS)


@story
async def input_is_copied_again_after_a_loss(world):
    rng = world.plan
    home, *peers = nodes = await draw_cluster(world, 3)

    def has_input(node):
        return any(node.state.glob("uploads/" + "?" * 64))

    await drain(*nodes)
    batch = await _submit(home, 2, parallel=1)
    spare, replica = sorted(peers, key=has_input)
    assert has_input(replica)
    first, second = rng.sample((home, replica), 2)
    spare.disk.is_full = rng.random() < 0.3
    await go_down(first, LOSSES)
    await await_down(first, second)
    await asyncio.sleep(2)
    await come_back(spare)
    await soon(world, lambda: has_input(spare), 60)
    await go_down(second, ("stop",))
    shutil.rmtree(second.state / "uploads")
    await come_back(second)
    await drain(spare, on=False)
    await soon(world, lambda: running(world), 60)
    expect((batch.member(1).attempts[0].supervisor.cwd / "input").read_text(), "input")
    expect(await ending(batch, spare), SUCCESS)
    await _check_download(spare)


@story
async def write_back_overwrites_no_change(world):
    rng, work = world.plan, world.root / "work"
    nodes, count = await draw_cluster(world, 1, 2, 3, cells=1), rng.randint(3, 5)
    for index in range(1, count + 1):
        (work / f"out{index}").write_text("old\n")
    script = Script((*WRITES.steps, Write("shared")))
    batch = await _submit(nodes[0], count, script, parallel=rng.randint(1, 3))
    edited, deleted = rng.sample(range(1, count + 1), 2)
    (work / f"out{edited}").write_text("the user's\n")
    (work / f"out{deleted}").unlink()
    await ending(batch, rng.choice(nodes))
    expected = {f"out{edited}": "the user's\n"}
    for index, job in batch.members.items():
        suffix = f".{job.name}" if index in (edited, deleted) else ""
        expected[f"out{index}{suffix}"] = f"old\n{job.attempts[0]}\n"
        assert not suffix or suffix in str((await world.status(job)).warnings)
    expect(_files(work), expected)
    shared = sorted(path.read_text() for path in work.glob("shared*"))
    expect(shared, sorted(job.attempts[0].files["shared"] for job in world.all_jobs()))


@story
async def rejected_write_back_is_no_success(world):
    rng, work = world.plan, world.root / "work"
    nodes = await draw_cluster(world, 2, 3)
    async with only_on(rng.choice(nodes)):
        batch = await _submit(nodes[0], count := rng.randint(1, 2))
        await soon(world, lambda: len(running(world)) == count)
    shutil.rmtree(work)
    work.write_text("no longer a directory")
    expect((await world.wait(batch, rng.choice(nodes))).batch.failed, count)
    for job in batch.members.values():
        status = await world.wait(job, rng.choice(nodes))
        expect((status.outcome, status.cause), ("lost", "results_missing"))


@story
async def results_stay_until_they_expire(world):
    rng = world.plan
    nodes = await draw_cluster(world, 1, 2)
    batch = await _submit(nodes[0], rng.randint(1, 3))
    await ending(batch)

    async def restart_after(duration_s):
        await asyncio.gather(*(go_down(node, STOPS[:2]) for node in nodes))
        await asyncio.sleep(duration_s)
        await asyncio.gather(*map(come_back, nodes))

    await restart_after(rng.uniform(3_600, 90_000))
    await _check_download(rng.choice(nodes))
    with patch.object(result_store, "RESULT_DAYS", 0):
        await restart_after(61)
    with refused("MX2032"):
        await _check_download(rng.choice(nodes))
    expect(await ending(batch, rng.choice(nodes)), SUCCESS)


@story
async def task_waits_for_a_peer_that_is_down(world):
    rng = world.plan
    runner, peer = await draw_cluster(world, 2)
    scripts = {n: Script((Sleep(2), Write(f"t{n}"))) for n in range(1, rng.randint(2, 3))}
    batch = world.jobs["eval"] = TaskBatch(scripts, runner, runner, "carried", {"parallel": 2})
    await drain(peer)
    await world.send(batch)
    await go_down(peer)
    await await_down(peer, runner)
    await asyncio.sleep(rng.uniform(5, 10))
    progress = (await world.status(batch)).batch
    expect((progress.succeeded, progress.failed), (0, 0))
    is_removed = rng.random() < 0.5
    await (runner.client.remove(peer) if is_removed else come_back(peer))
    expect(await ending(batch), SUCCESS)
    if is_removed:
        (peer,) = await world.cluster("c")
    await soon(world, lambda: _copies(peer) == len(scripts))


@story
async def replaced_machine_gets_the_results_again(world):
    rng = world.plan
    lost, other = nodes = await draw_cluster(world, 2)
    async with only_on(rng.choice(nodes)):
        await ending(await _submit(other, count := rng.randint(1, 3)))
    await go_down(lost, ("destroy",))
    if rng.random() < 0.5:
        await await_down(lost, other)
        await other.client.remove(lost)
    new = await replace_machine(world, lost)
    await _check_download(new)
    await soon(world, lambda: _copies(new) == count)


@story
async def job_waits_for_a_node_with_its_input(world):
    rng = world.plan
    holders = await draw_cluster(world, 2)
    await drain(*holders)
    batch = await _submit(holders[0], 1)
    await asyncio.sleep(1)
    for node in holders:
        await go_down(node, ("stop", "crash_engine"))
    (runner,) = await world.cluster("c")
    await asyncio.sleep(rng.uniform(10, 60))
    await come_back(rng.choice(holders))
    await soon(world, lambda: _written(world), 60)
    await come_back(holders[0])
    expect(await ending(batch, runner), SUCCESS)
    await soon(world, lambda: _files(world.root / "work") == _written(world))


@story
async def only_a_power_failure_withholds_unsaved_results(world):
    rng = world.plan
    nodes = await draw_cluster(world, 1, 2)
    runner = nodes[0]
    await drain(*nodes[1:])
    for kind in rng.sample(("lose_power", rng.choice(("crash", "stop"))), 2):
        script = Script((Sleep(2), Write(kind)))
        job = await world.submit(rng.choice(nodes), kind, script, kind="carried")
        await world.running(job)
        await asyncio.sleep(1)
        runner.pause("api")
        await asyncio.sleep(3)
        await go_down(runner, (kind,))
        await come_back(runner)
        found = (await ending(job))[0], (world.root / "work" / kind).exists()
        expect(found, ("lost", False) if kind == "lose_power" else ("finished", True))


@story
async def full_stores_hold_work_back_and_lose_none(world):
    rng = world.plan
    nodes = await draw_cluster(world, 2)
    batch = await _submit(nodes[0], count := rng.randint(8, 9), parallel=1)
    with patch.object(result_store, "shutil", wraps=shutil) as disk:
        disk.disk_usage.return_value = SimpleNamespace(total=0, free=12_000)
        await asyncio.sleep(30)
        with refused("MX2022"):
            await world.submit(rng.choice(nodes), "more", WRITES, kind="carried")
        del world.jobs["more"]
        progress = (await world.status(batch)).batch
        assert progress.failed == 0 < progress.succeeded < count, progress
    expect(await ending(batch), SUCCESS)
    await _check_download(nodes[1])
