"""A cluster stores no secret that git ignores."""

import pytest

from maxwell.client import requests
from maxwell.errors import MaxwellError
from support.simulation.scenario import simulated
from support.simulation.steps import SHORT, funded_cluster
from support.vm_files import write_tree

pytestmark = pytest.mark.slow


@simulated
async def test_carried_job_is_refused(world):
    a, _ = await funded_cluster(world, "ab")
    job = world.define(a, "job", SHORT, kind="carried")
    job.is_over = True
    job.folder = write_tree(world.root / "project", {".gitignore": ".env", ".env": "API_KEY=12345"})
    with pytest.raises(MaxwellError, match="secrets that git ignores"):
        await a.client.ask(requests.submit(job.submission(job.folder)))
