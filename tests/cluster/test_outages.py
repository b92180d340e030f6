"""Commands and metrics show a lost connection, a lost lease and nodes that are down."""

import json
import shutil
import signal
from contextlib import ExitStack

import pytest

from maxwell.cluster.node_api_models import membership
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.errors import NodeError
from maxwell.records.api.missing_nodes import join_names
from maxwell.records.api.state_dir import read_connection_info
from support.cluster.nodes import Member, cluster, set_draining
from support.node.metrics import read_metrics
from support.program import await_true, maxwell

pytestmark = [pytest.mark.native, pytest.mark.slow]
LISTS = ("ps", "account ls", "grant ls")


def run(member, command):
    return maxwell(*command.split(), "--node", str(member.state), cwd=member.state.parent)


def await_state(member, state):
    await_true("the node serves", lambda: read_connection_info(member.state))
    await_true(state, lambda: member.client.ask(membership()).state == state)


def states(member):
    return [(n["name"], n["state"]) for n in json.loads(run(member, "node ls --json").out)]


def gauges(member):
    """Returns the cluster metrics that are not zero, by state or short name."""
    return {
        label or name.removeprefix("maxwell_cluster_"): value
        for (name, label), value in read_metrics(member.state).items()
        if name.startswith("maxwell_cluster_") and value
    }


def test_crashed_peer_and_nats_outage_are_reported(tmp_path):
    with (
        LocalServer(tmp_path / "nats") as nats,
        cluster(tmp_path, "a", "b", url=nats.url) as (a, b),
    ):
        await_state(a, "joined")
        assert gauges(a) == {"connected": 1, "lease_held": 1, "up": 2}
        assert run(a, "ps").err == ""
        b.lose_power()
        job = a.client.process("absent")
        for action in (job.info, job.why, job.kill, lambda: list(job.logs())):
            with pytest.raises(NodeError, match="not found, but node b is down") as raised:
                action()
            assert raised.value.code == "MX2002"
        for listing in (a.client.processes, a.client.accounts, a.client.grants):
            listing()
            assert a.client.missing_nodes == "b"
        assert "did not respond: b" in run(a, "report").err

        nats.kill()
        await_state(a, "disconnected")
        assert states(a) == [("a", "disconnected"), ("b", "unknown")]
        assert all(node.is_stale for node in a.nodes().values())
        assert gauges(a).keys() & {"connected", "up", "unknown"} == {"unknown"}
        assert b"no connection to NATS" in run(a, "status").out
        assert "no connection to NATS" in run(a, "ps").err
        nats.start()
        await_state(a, "joined")


def test_node_is_reported_as_down_until_its_accounts_are_taken_over(tmp_path):
    with cluster(tmp_path, "a", "b") as (a, b):
        b.client.open_account("lab", funds="1 J")
        b.lose_power()
        for command in LISTS:
            result = run(a, command)
            assert result.code == 0
            assert "node b is down" in result.err or a.nodes()["b"].accounts_on
        await_true("a holds the accounts", lambda: a.nodes()["b"].accounts_on == "a")
        cells = run(a, "node ls").out.decode().splitlines()[-1].split()
        assert (*cells[:2], cells[-1]) == ("b", "dead", "a")
        assert [run(a, command).err for command in LISTS] == ["", "", ""]
        assert gauges(a) == {"connected": 1, "lease_held": 1, "up": 1, "dead": 1}


def test_lease_lost_to_a_frozen_server_is_reported(tmp_path):
    with LocalServer(tmp_path / "nats") as nats, cluster(tmp_path, "a", url=nats.url) as (a,):
        a.client.submit("samples:sleeper.wasm", args=["1000000"], funds="50 J")
        set_draining([a], "a", on=True)
        a.client.submit("samples:hello.wasm", funds="1 J", count=3, parallel=2)
        await_true("two jobs wait", lambda: gauges(a).get("waiting_jobs") == 2)
        nats.signal(signal.SIGSTOP)
        await_true("the lease has expired", lambda: not a.client.ask(membership()).has_lease)
        assert "lease_held" not in gauges(a)
        assert json.loads(run(a, "status --json").out)["cluster"]["has_lease"] is False
        for command in (*LISTS, "node ls"):
            assert "its cluster jobs are paused" in run(a, command).err
        nats.signal(signal.SIGCONT)
        await_state(a, "joined")
        assert states(a) == [("a", "draining")]


def test_node_that_never_joined_says_why(tmp_path):
    with LocalServer(tmp_path / "nats") as nats, ExitStack() as stack:
        nats.kill()
        (tmp_path / "other").mkdir()
        first, second = Member(tmp_path / "a", nats.url), Member(tmp_path / "other/a", nats.url)
        first.start()
        stack.callback(first.stop)
        await_state(first, "disconnected")
        assert (states(first), gauges(first)) == ([("a", "disconnected")], {})
        assert "no contact with the cluster" in run(first, "why absent").err
        nats.start()
        await_state(first, "joined")
        second.start()
        stack.callback(second.stop)
        await_state(second, "refused")
        assert states(second) == [("a", "refused"), ("a", "unknown")]
        for command in (*LISTS, "node ls"):
            assert "cannot join the cluster" in run(second, command).err


def test_cloned_node_and_hung_engine_are_reported(tmp_path):
    with (
        LocalServer(tmp_path / "nats") as nats,
        cluster(tmp_path, "a", url=nats.url) as (a,),
        ExitStack() as stack,
    ):
        a.stop()
        clone = Member(shutil.copytree(a.state, tmp_path / "clone/a"), nats.url)
        a.start()
        await_state(a, "joined")
        clone.start()
        stack.callback(clone.stop)
        await_state(clone, "refused")
        assert states(clone) == [("a", "refused"), ("a", "unknown")]
        clone.stop()
        a.process.send_signal(signal.SIGSTOP)
        stack.callback(a.process.send_signal, signal.SIGCONT)
        await_state(a, "no_lease")
        assert states(a) == [("a", "no_lease")]


def test_header_is_bounded():
    header = join_names([f"{index:064}" for index in range(1_000)])
    assert (len(header) < 8_000, header.endswith(", 950 more")) == (True, True)
