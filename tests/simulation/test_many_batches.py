"""The work for one batch does not grow with the number of other batches."""

import pytest

from maxwell.node.services.batches.active_batch import ActiveBatch
from support.simulation.scenario import simulated
from support.simulation.steps import SHORT, drained, funded_cluster

pytestmark = pytest.mark.slow


@simulated
async def test_submission_builds_no_status_of_unrelated_batches(world, monkeypatch):
    a, b = await funded_cluster(world, "ab")
    described, status = set(), ActiveBatch.status

    def recording_status(batch, *arguments):
        described.add(batch.name)
        return status(batch, *arguments)

    async with drained(a, b):
        await world.submit(a, "local", SHORT, count=2, parallel=1)
        await world.submit(b, "remote", SHORT, count=2, parallel=1)
        monkeypatch.setattr(ActiveBatch, "status", recording_status)
        await world.submit(a, "new", SHORT, count=2, parallel=1)
        assert described == {"new"}
