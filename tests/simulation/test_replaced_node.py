"""A node that replaces a lost one has its name, but none of its processes."""

import asyncio

from maxwell.client import requests
from support.simulation.carried_results import download, log_of
from support.simulation.lost_machines import replace_machine
from support.simulation.machine.programs import Script, Write
from support.simulation.scenario import simulated
from support.simulation.steps import drained, funded_cluster


@simulated
async def test_finished_job_is_found_after_its_node_is_replaced(world):
    a, b = await funded_cluster(world, "ab")
    async with drained(a):
        await world.wait(await world.submit(a, "j", Script((Write("out"),)), kind="carried"))
    log = await log_of(a, "j")
    b.destroy()
    await asyncio.sleep(30)
    await a.client.remove(b)
    b = await replace_machine(world, b)
    for node in (a, b):
        for request in (requests.process, requests.wait):
            assert (await node.client.ask(request("j"))).outcome == "finished"
        assert await log_of(node, "j") == log
        assert await download(world, node, "j")
