"""A carried job's results arrive, or the job says that they did not."""

import asyncio
import re
import shutil
import tarfile

import pytest

from simulation.machine.programs import Script, Sleep, Write
from simulation.scenario import simulated
from simulation.steps import drain, drained, funded_cluster, join, status_when
from simulation.world import J

WRITES = Script((Sleep(2), Write("out{MAXWELL_INDEX}")))


def stored(*nodes):
    return {path.name for node in nodes for path in node.state.glob("uploads/" + "?" * 64)}


def outputs(world):
    return [path.read_text() for path in sorted(world.root.glob("work/out*"))]


def kept_names(node, status):
    """Lists the archive that a job's warnings point to."""
    (path,) = re.findall(rf"node {node.name} .*STATE/(\S+)", "\n".join(status.warnings))
    with tarfile.open(node.state / path) as archive:
        return archive.getnames()


@simulated
async def test_batch_leaves_only_its_input_on_each_node(world):
    a, b = await funded_cluster(world, "ab")
    batch = await world.submit(a, "j", WRITES, kind="carried", count=6, parallel=3)
    assert stored(a) & stored(b), "the input has a replica when the submission returns"
    assert (await world.wait(batch)).batch.succeeded == len(outputs(world)) == 6
    await world.until(lambda: len(stored(a, b)) == 1, timeout_s=60, interval_s=1)


@pytest.mark.parametrize("then", ["returns", "removed"])
@simulated
async def test_results_wait_on_two_nodes_for_the_submitted_directory(world, then):
    a, b, c = await funded_cluster(world, "abc")
    await drain(a, b)
    await world.open_account(b, "lab", 1_000 * J)
    terms = {"kind": "carried", "account": "lab", "count": 3, "parallel": 1}
    batch = await world.submit(b, "j", WRITES, via=a, **terms)
    await a.stop()
    await world.wait(batch)
    job = batch.member(3)
    status = await world.status(job)
    assert ((await world.wait(job)).cause, status.cause) == ("results_missing",) * 2
    assert kept_names(b, status) == kept_names(c, status) == ["./out3", "."]
    c.destroy()
    if then == "returns":
        await join(a)
        await status_when(job, lambda status: status.cause == "exited")
        await world.until(lambda: len(stored(a, b)) == 1, timeout_s=60, interval_s=1)
        assert len(outputs(world)) == 3
    else:
        await b.client.remove(a)
        status = await status_when(job, lambda status: "removed" in status.reason)
        assert kept_names(b, status) == ["./out3", "."]


@simulated
async def test_input_is_copied_again_when_its_replica_is_lost(world):
    a, b, c = await funded_cluster(world, "abc")
    await drain(a, b, c)
    job = await world.submit(a, "j", Script((Write("out"),)), kind="carried")
    assert (stored(b), stored(c)) == (stored(a), set())
    await b.stop()
    await world.until(lambda: stored(c) == stored(a), timeout_s=60, interval_s=1)
    a.crash()
    shutil.rmtree(a.state / "uploads")
    await drain(c, on=False)
    assert kept_names(c, await world.wait(job, via=c)) == ["./out", "."]


@simulated
async def test_superseded_attempt_has_a_lower_token_and_delivers_nothing(world):
    a, b = await funded_cluster(world, "ab")
    script = Script((Write("out{MAXWELL_FENCE}"), Sleep(3)))
    async with drained(a):
        job = await world.submit(a, "j", script, kind="carried", restart="lost")
    await world.until(((await world.running(job)).supervisor.cwd / "out1").exists)
    b.pause()
    await world.running(job, 2)
    b.resume()
    assert (await world.wait(job)).cause == "exited"
    await asyncio.sleep(5)
    assert list(b.state.glob("jobs/*.1")) == []
    assert [path.name for path in world.root.glob("work/*")] == ["out2"]
