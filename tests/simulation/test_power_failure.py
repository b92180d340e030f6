"""A carried job's files are withheld after a power failure, and after no other restart."""

import asyncio

import pytest

from maxwell.cluster.member import ATTEMPTS_FILE
from support.simulation.machine.programs import Script, Sleep, Write
from support.simulation.scenario import simulated
from support.simulation.steps import stored_rows

pytestmark = pytest.mark.slow


async def finish_unreported(world):
    """Runs a job to its end, while the API process cannot save its results."""
    (node,) = await world.cluster("a")
    (world.root / "work/input").write_text("original")
    job = await world.submit(node, "j", Script((Sleep(3), Write("out"))), kind="carried")
    directory = (await world.running(job)).supervisor.cwd
    await asyncio.sleep(2)  # The job's start is published within 1.5 s.
    node.pause("api")
    await world.until((directory / "out").exists)
    await asyncio.sleep(1)
    return node, job, directory


async def restart(world, node):
    node.clear_faults()
    await node.start()
    await world.until(node.client.has_lease)


def delivered(world):
    return {path.name: bool(path.read_text()) for path in world.root.glob("work/*")}


@pytest.mark.parametrize(
    "event",
    [
        "reboot",
        "crash",
        "upgrade",
        "reboot on a full disk",
    ],
)
@simulated
async def test_intact_results_are_delivered(world, event):
    node, job, _ = await finish_unreported(world)
    if event == "crash":
        node.crash()
    else:
        node.disk.is_full = "full" in event
        await node.stop()
        node.clock.reboot()
    if event == "upgrade":  # Version 0.2.0 left no marks.
        for path in (*node.state.glob("unflushed*"), *node.state.glob("jobs/j.1.*")):
            path.unlink()
    await restart(world, node)
    assert (await world.wait(job)).cause == "exited"
    assert delivered(world) == {"input": True, "out": True}


@pytest.mark.parametrize("then", ["nothing", "reboot"])
@simulated
async def test_files_that_a_power_failure_may_have_damaged_are_only_kept(world, then):
    node, job, directory = await finish_unreported(world)
    node.lose_power()
    (directory / "input").write_bytes(b"")
    if then == "reboot":  # Flushing the files now does not repair them.
        await node.start()
        await node.stop()
        node.clock.reboot()
    await restart(world, node)
    status = await world.wait(job)
    assert (status.outcome, delivered(world)) == ("lost", {"input": True})
    (kept,) = node.state.glob("jobs/undelivered/*/*/out")
    assert str(kept.parent) in status.warnings[-1]
    await world.until(lambda: not list(node.state.glob("jobs/j.*")))


@pytest.mark.parametrize("journal", ["intact", "lost"])
@simulated
async def test_files_are_kept_if_the_power_fails_before_the_start_is_published(world, journal):
    (node,) = await world.cluster("a")
    (world.root / "work/input").write_text("original")
    job = await world.submit(node, "j", Script((Write("out"), Sleep(60))), kind="carried")
    directory = (await world.running(job)).supervisor.cwd
    await world.until((directory / "out").exists)
    assert [row.state for row in stored_rows(world).values()] == ["reserved"]
    lines = (node.state / ATTEMPTS_FILE).read_bytes()
    node.lose_power()
    (node.state / ATTEMPTS_FILE).write_bytes(lines if journal == "intact" else b"")
    await restart(world, node)
    status = await world.wait(job)
    assert (status.outcome, delivered(world)) == ("lost", {"input": True})
    (kept,) = node.state.glob("jobs/undelivered/*/*/out")
    assert str(kept.parent) in status.warnings[-1]
    await world.until(lambda: not list(node.state.glob("jobs/j.*")))
