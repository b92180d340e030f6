"""A kill follows a job that has moved, even if the sender does not know of the move yet."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

from cluster.fake_member import FakeMember
from maxwell.cluster.core.state_schema import JobRow
from maxwell.cluster.http.kill import JobKiller
from maxwell.errors import NodeError


def test_kill_at_the_previous_node_is_forwarded() -> None:
    previous = FakeMember()
    row = JobRow(
        name="job", id="one", home="c", work="{}", restart="lost", state="running", node="b"
    )
    previous.store.write("job", row, 0)
    previous.deliver_updates()
    sent = []

    async def request(node, _method, path, _body):
        sent.append((node, path))
        return SimpleNamespace(body=b"{}")

    async def kill_process(_):
        raise NodeError("process 'job' has exited", code="MX2002")

    previous.relay = SimpleNamespace(request=request)
    previous.local_jobs = SimpleNamespace(killed=set())
    asyncio.run(JobKiller(previous.member, kill_process).kill_local("job", "enough"))
    assert sent == [("b", "/v1/cluster/jobs/job/kill")]
    assert not previous.local_jobs.killed
