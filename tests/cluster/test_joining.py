"""A node with a duplicate name or bad credentials does not join, and logs the reason."""

from __future__ import annotations

from pathlib import Path

import pytest

from maxwell.cluster.node_api_models import drain
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.errors import MaxwellError
from support.cluster.node_logs import assert_logged_once, running
from support.cluster.nodes import Member, cluster
from support.program import await_true

USERS = """
authorization { users: [ { user: "box-1", password: "secret", permissions: {
  publish: ">", subscribe: ["maxwell.to.box-1", "_INBOX.box-1.>"] } } ] }
"""


@pytest.mark.slow
def test_duplicate_node_name_cannot_join(tmp_path: Path) -> None:
    with (
        LocalServer(tmp_path / "nats") as server,
        cluster(tmp_path, "a", "b", url=server.url) as (a, b),
        running(Member(tmp_path / "twin" / "a", server.url)) as duplicate,
    ):
        assert_logged_once(duplicate, "cannot join the cluster: node name a is already in use")
        shared = a.client.submit("samples:sleeper.wasm", args=["1000"], name="shared")
        for name in ("a", "b"):
            with pytest.raises(MaxwellError, match="has not joined the cluster"):
                duplicate.client.ask(drain(name, on=True))
        own = [duplicate.client.submit("samples:sleeper.wasm", args=["1000"]) for _ in range(5)]
        assert {p.name for p in duplicate.client.processes()} == {job.name for job in own}
        assert {p.name for p in b.client.processes()} == {"shared"}
        b.client.ask(drain("a", on=True))  # Only the original node receives this.
        await_true("a is drained", lambda: b.nodes()["a"].state == "draining")
        assert not any(node.is_here for node in duplicate.nodes().values())
        shared.kill()


@pytest.mark.slow
def test_authorization_failure_is_logged(tmp_path: Path) -> None:
    with LocalServer(tmp_path / "nats", settings=USERS) as server:
        address = server.url.removeprefix("nats://")
        with running(Member(tmp_path / "box-1", f"nats://box-1:secret-not@{address}")) as wrong:
            assert_logged_once(wrong, "failed to authenticate with the NATS server")
        with running(Member(tmp_path / "box-2", f"nats://box-1:secret@{address}")) as other:
            assert_logged_once(other, "not authorised to act as node box-2")
