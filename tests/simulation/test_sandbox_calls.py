"""The calls of a job include those of its sandboxes.

VMs are not simulated, so a command that has an owner stands in for a sandbox. The final audit would
not expect its calls on another job's bill, so these scenarios run without that audit.
"""

import asyncio

from maxwell.records.segments import find_records
from maxwell.views.call_table import call_cells
from maxwell.views.paid_replies import node_event_logs
from maxwell.views.saved_calls import read_calls
from support.simulation.machine.programs import Call
from support.simulation.sandbox_calls import start_overlapping_calls
from support.simulation.world import World

PRICE = Call().price.cost_microusd


def summary(calls):
    return [(call.cost_microusd, call_cells(call)[-1]) for call in calls]


def test_job_and_batch_list_the_calls_made_while_they_owned_a_sandbox():
    async def scenario(world):
        node, sandbox = await start_overlapping_calls(world)
        await asyncio.sleep(13)
        sandbox.owner = None
        await world.wait(world.jobs["eval"])
        expected = [(PRICE, "in sandbox box"), (PRICE, "")]
        assert summary(await node.client.calls("eval-1")) == expected
        assert summary(await node.client.calls("eval")) == [*expected, (PRICE, "")]
        assert summary(await node.client.calls("box")) == [(PRICE, "")] * 2
        await node.stop()
        logs = node_event_logs(find_records(node.state))
        assert summary(read_calls(logs, "eval-1", is_node=True)) == expected

    World().run(scenario)


def test_call_of_a_sandbox_is_listed_once_after_a_crash():
    async def scenario(world):
        node, sandbox = await start_overlapping_calls(world)
        await world.until(sandbox.calls.gateway.bill)
        node.crash()
        await node.start()
        calls = await node.client.calls("eval-1")
        assert sorted(call.sandbox for call in calls) == ["", "box"]

    World().run(scenario)
