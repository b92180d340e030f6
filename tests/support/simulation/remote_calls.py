"""Sets and reads the limits of an account whose jobs call models on other nodes."""

import asyncio

from maxwell.client import requests
from maxwell.records.energy_cost_pair import Amount
from support.simulation.machine.programs import Call
from support.simulation.world import J

CENT = Call(Amount(2 * J, 10_000), Amount(3 * J, 12_000), duration_s=0.1)
SLOW_CENT = CENT._replace(duration_s=3)


async def set_limit(world, node, microusd, account="default"):
    await node.client.ask(requests.limit_account(account, f"{microusd / 1e6} USD/day"))
    world.audit.on_daily_limit(node, account, microusd)


async def spent_today(node):
    accounts = await node.client.ask(requests.accounts())
    return {one.name: one.spent_today_microusd for one in accounts if one.spent_today_microusd}


async def reported(node):
    """Returns the dollars in the cluster's report, and the part that is unconfirmed."""
    await asyncio.sleep(2)
    rows = await node.client.usage()
    return sum(r.model_cost_microusd for r in rows), sum(r.unconfirmed_microusd for r in rows)
