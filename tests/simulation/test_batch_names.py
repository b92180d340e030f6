"""A finished batch keeps its name, and so its results, whatever is submitted through any node."""

import pytest

from maxwell.client import requests
from maxwell.errors import NodeError
from support.simulation.scenario import simulated
from support.simulation.steps import SHORT, funded_cluster, submit_as

pytestmark = pytest.mark.slow

BATCH = {"count": 2, "parallel": 2}


async def check_kept(node, first):
    status = await node.client.ask(requests.process(first.name))
    assert (status.submitted_at, status.batch.succeeded) == (first.submitted_at, 2)


@pytest.mark.parametrize("terms", [BATCH, {}], ids=["batch", "job"])
@simulated
async def test_node_refuses_the_name_of_a_finished_batch(world, terms):
    (node,) = await funded_cluster(world, "a", is_member=False)
    first = await world.wait(await world.submit(node, "eval", SHORT, kind="command", **BATCH))
    with pytest.raises(NodeError, match="belongs to a finished batch"):
        await submit_as(world.define(node, "second", SHORT, kind="command", **terms), "eval")
    await check_kept(node, first)


@pytest.mark.parametrize("via", [0, 1], ids=["home", "peer"])
@pytest.mark.parametrize("kind", ["command", "carried"])
@pytest.mark.parametrize("terms", [BATCH, {}], ids=["batch", "job"])
@simulated
async def test_cluster_refuses_the_name_of_a_finished_batch(world, terms, kind, via):
    nodes = await funded_cluster(world, "ab")
    first = await world.wait(await world.submit(nodes[0], "eval", SHORT, kind=kind, **BATCH))
    with pytest.raises(NodeError, match="belongs to a finished batch"):
        await submit_as(world.define(nodes[via], "second", SHORT, kind=kind, **terms), "eval")
    for node in nodes:
        await check_kept(node, first)


@simulated
async def test_job_of_another_batch_does_not_erase_a_finished_batch(world):
    (node,) = await funded_cluster(world, "a", is_member=False)
    earlier = await submit_as(world.define(node, "x", SHORT, kind="command", **BATCH), "eval-2")
    first = await node.client.ask(requests.wait(earlier))
    await submit_as(world.define(node, "y", SHORT, kind="command", **BATCH), "eval")
    await node.client.ask(requests.wait("eval"))
    await check_kept(node, first)


@pytest.mark.parametrize("kind", ["command", "carried"])
@simulated
async def test_name_of_a_single_job_can_be_used_again_through_any_node(world, kind):
    a, b = await funded_cluster(world, "ab")
    for number, node in enumerate((a, a, b)):
        await submit_as(world.define(node, f"job{number}", SHORT, kind=kind), "job")
        assert (await node.client.ask(requests.wait("job"))).exit_code == 0


@simulated
async def test_log_of_an_earlier_job_with_the_same_name_can_be_read(world):
    (node,) = await funded_cluster(world, "a", is_member=False)
    logs, pids = [], []
    for number in range(3):
        await submit_as(world.define(node, f"job{number}", SHORT, kind="command"), "job")
        pids.append((await node.client.ask(requests.wait("job"))).pid)
        logs.append(await node.client.get(requests.process_path("job", "/logs")))
    assert len(set(logs)) == 3
    assert await node.client.get(requests.process_path("job", "/logs?previous=1")) == logs[1]
    assert await node.client.get(requests.process_path("job", f"/logs?pid={pids[0]}")) == logs[0]
