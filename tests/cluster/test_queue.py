"""Real nodes pull jobs from the work queue, with the NATS permissions that the manual gives."""

import shutil
from contextlib import ExitStack

import pytest

from maxwell.cluster.core.membership import GROUP_SIZE
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.errors import MaxwellError
from support.cluster.documented_nats import documented_config
from support.cluster.node_logs import assert_logged_once, running
from support.cluster.nodes import Member, cluster
from support.program import await_true


def nodes_of(member, prefix):
    """Returns the nodes of the started jobs whose names have a prefix."""
    return sorted(p.node for p in member.client.processes() if p.name.startswith(prefix) and p.pid)


@pytest.mark.slow
def test_late_node_gets_queued_work_and_its_clone_does_not(tmp_path):
    with (
        LocalServer(tmp_path / "nats", settings=documented_config()) as server,
        ExitStack() as stack,
    ):

        def start(state):
            url = server.url.replace("//", f"//{state.name}:secret@")
            return stack.enter_context(running(Member(state, url)))

        first = start(tmp_path / "box-1")
        first.await_joined()
        first.client.submit("samples:leech.wasm", name="busy", count=4, parallel=4, funds="2 kJ")
        await_true("one job runs", lambda: nodes_of(first, "busy-") == ["box-1"])
        late = start(tmp_path / "box-2")
        await_true("each node runs one", lambda: nodes_of(first, "busy-") == ["box-1", "box-2"])
        (copy := tmp_path / "clone" / "box-2").mkdir(mode=0o700, parents=True)
        shutil.copy(late.state / "cluster.key", copy)
        clone = start(copy)
        assert_logged_once(clone, "already in use by a copy of this state directory")
        assert clone.client.processes() == []
        assert nodes_of(late, "busy-") == ["box-1", "box-2"]
        first.client.submit("samples:leech.wasm", name="bids", funds="2 kJ")
        assert nodes_of(late, "bids") == []
        late.client.process("bids").bid(2)
        assert len(nodes_of(late, "bids")) == 1
        assert "Violation" not in (tmp_path / "nats" / "nats.log").read_text()


@pytest.mark.slow
def test_cluster_larger_than_a_group(tmp_path):
    names = [f"n{number:02}" for number in range(GROUP_SIZE + 4)]
    with cluster(tmp_path, *names) as members:
        first, second, last = members[0], members[1], members[-1]
        for _ in names:
            first.client.submit("samples:sleeper.wasm", args=["1000"], restart="lost")
        await_true("the burst has started", lambda: len(nodes_of(last, "sleeper")) == len(names))
        assert len(set(nodes_of(last, "sleeper"))) >= len(names) - 1
        first.client.submit(["sleep", "1000"], name="pinned")
        for work in ("samples:hello.wasm", ["true"]):  # The second node does not watch the first.
            with pytest.raises(MaxwellError, match="already in use"):
                second.client.submit(work, name="pinned")
        second.client.process("pinned").kill()
        assert last.client.process("pinned").wait().outcome == "killed"
        assert second.client.submit("samples:hello.wasm", name="pinned").wait().exit_code == 0
        first.kill()
        await_true(
            "all see the loss", lambda: all(m.nodes()["n00"].state == "fenced" for m in members[1:])
        )
        await_true(
            "every job runs",
            lambda: len([n for n in nodes_of(last, "sleeper") if n != "n00"]) == len(names),
        )
