"""Raises the total of a running batch."""

from maxwell.client import requests


async def fund(batch, via, total, grant=""):
    status = await via.client.ask(requests.fund(batch.name, None, spend_max=total), grant=grant)
    for job in (batch, *batch.members.values()):
        job.options["total_spend_max"] = total
    return status.batch.total_spend_max_microusd
