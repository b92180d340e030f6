"""A log that is read from another node is complete, or the reader learns that it is not."""

import asyncio

import pytest

from maxwell.client import requests
from maxwell.records.api.state_dir import LOGS_DIR
from maxwell.records.log_files import STDOUT, frame, log_path
from support.simulation.client import NoReplyError
from support.simulation.machine.programs import Call, Script
from support.simulation.scenario import simulated
from support.simulation.steps import IDLE, drained, funded_cluster


async def read_while_its_node_fails(world, **terms):
    a, b = await funded_cluster(world, "ab")
    async with drained(b):
        job = await world.submit(a, "job", IDLE, **terms)
        await world.running(job)
    path = log_path(a.state / LOGS_DIR, (await world.status(job)).pid)
    path.parent.mkdir(exist_ok=True)
    path.write_bytes(frame(STDOUT, bytes(1_000)) * 4_000)
    world.nats.delay("a", outbound_s=0.5)
    reading = asyncio.create_task(b.client.get(requests.logs_path("job", follow=False)))
    await asyncio.sleep(3)
    a.crash()
    world.nats.delay("a")
    return await reading


@simulated
async def test_incomplete_log_of_a_portable_job_ends_with_a_note(world):
    log = await read_while_its_node_fails(world, kind="carried")
    assert log.startswith(frame(STDOUT, bytes(1_000)))
    assert log.endswith(b"failed to read the log: node a is not responding\n")


@simulated
async def test_incomplete_log_of_a_pinned_job_is_an_error(world):
    with pytest.raises(NoReplyError, match="cut short"):
        await read_while_its_node_fails(world, kind="command")


@simulated
async def test_job_warns_that_a_full_disk_has_cut_its_logs(world):
    (node,) = await world.cluster("a", is_member=False)
    job = await world.submit(node, "job", Script((Call(),)), kind="command")
    await world.until(lambda: job.invoice_microusd)
    node.disk.is_on_reserve = True
    warnings = {text.partition(":")[0] for text in (await world.wait(job)).warnings}
    assert {"its log is incomplete", "its call log is incomplete"} <= warnings
