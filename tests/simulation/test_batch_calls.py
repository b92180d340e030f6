"""Listing a batch's calls makes no request for a task that has made no call."""

import pytest

from maxwell.client import requests
from maxwell.node.http import batch_calls
from support.simulation.machine.programs import Call, Script
from support.simulation.scenario import simulated
from support.simulation.steps import SHORT, funded_cluster

pytestmark = pytest.mark.slow


@simulated
async def test_silent_tasks_cost_no_requests(world):
    (node,) = await funded_cluster(world, "a", is_member=False)
    for name, script, count in (("silent", SHORT, 10), ("calling", Script((Call(),)), 2)):
        await world.wait(
            await world.submit(node, name, script, kind="command", count=count, parallel=2)
        )
    asked, get = [], batch_calls.internal_get
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(batch_calls, "internal_get", lambda *a: asked.append(a[1]) or get(*a))
        assert await node.client.calls("silent") == []
        assert await node.client.get(requests.process_path("silent", "/transcript")) == b""
    assert [path for path in asked if "silent-" in path] == []
    assert len(await node.client.calls("calling")) == 2
