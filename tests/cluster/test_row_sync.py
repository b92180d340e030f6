"""Waits for jobs that a node does not cache, against a real NATS server."""

import asyncio
from random import Random
from types import SimpleNamespace

from maxwell.cluster.core import job_watch
from maxwell.cluster.core.actions import WriteJob
from maxwell.cluster.core.reconciler import Reconciler
from maxwell.cluster.core.state_schema import SCHEMA_VERSION, JobRow, NodeRow
from maxwell.cluster.jobs import row_sync
from maxwell.cluster.transport.connection import connect
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.util.clock import SYSTEM_CLOCK
from support.program import HANG_S


def test_job_that_left_the_cache_does_not_look_deleted(tmp_path, monkeypatch):
    """A log follower looks at the row again only when an attempt ends, which may be hours later."""
    monkeypatch.setattr(row_sync, "FIRST_SYNC_MS", 0)
    monkeypatch.setattr(row_sync, "READ_TIMEOUT_S", HANG_S)
    job = JobRow(
        name="j", id="j", home="b", node="b", work="{}", state="running", schema=SCHEMA_VERSION
    )
    reconciler = Reconciler("a", "a", rng=Random(1))
    for name in "ab":
        node = NodeRow(name=name, id=name, epoch=1, schema_max=SCHEMA_VERSION)
        reconciler.on_node_update(node, 1, 0)
    jobs = reconciler.jobs
    member = SimpleNamespace(
        clock=SYSTEM_CLOCK,
        name="a",
        reconciler=reconciler,
        jobs=jobs,
        now_ms=int,
        is_connected=True,
        job_listeners=[],
    )

    async def looks_deleted(url):
        client, rows = await connect(url, "a"), row_sync.RowSync(member)
        try:
            await rows.connect(client).open()
            await rows.store.write(WriteJob(job, 0))
            assert await rows.load_job("j") == job
            reconciler.watch.sweep(job_watch.VISIT_MS, [])
            assert "j" not in jobs
            return await rows.wait_until(lambda: "j" not in jobs, timeout_s=0, job="j")
        finally:
            await client.close()

    with LocalServer(tmp_path / "nats") as server:
        assert not asyncio.run(looks_deleted(server.url))
