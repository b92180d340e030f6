"""Checks that all views of a batch show the same bill."""

import asyncio

from maxwell.records.model_bill import total
from support.simulation.charges import LEASE_FACTOR
from support.simulation.task_batches import CALL, results


async def assert_one_bill(batch, via):
    await asyncio.sleep(6)  # Usage is sampled.
    bill, tasks = total((await via.world.status(batch, via)).models), await results(batch, via)
    days = [day for day in await via.client.usage() if day.account.startswith("default")]
    whole, unconfirmed = bill.cost_microusd, bill.unconfirmed_microusd
    assert whole == sum(task.cost_microusd for task in tasks)
    assert whole == sum(day.model_cost_microusd for day in days)
    assert whole == sum(one.cost_microusd for task in tasks for one in task.history)
    for rows in (tasks, days):
        assert unconfirmed == sum(row.unconfirmed_microusd for row in rows)
    assert whole - unconfirmed <= sum(j.invoice_microusd for j in batch.members.values()) <= whole
    lease = CALL.bound.cost_microusd + LEASE_FACTOR * 3 * CALL.price.cost_microusd
    assert all(task.unconfirmed_microusd <= lease for task in tasks)
