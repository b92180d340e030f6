"""A live node before 0.6.0 is refused, and its cluster is upgraded with all nodes stopped."""

from collections import Counter
from contextlib import ExitStack

import pytest

from maxwell.cluster.node_api_models import drain, membership
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.errors import NodeError
from maxwell.records.api.models import NewGrant
from support.cluster.mixed_nodes import Agents, account, needs, prefix
from support.cluster.nodes import Member, placing_on
from support.cluster.old_release import R4B6985D, R8F54533
from support.program import await_true, maxwell
from support.provider import serving

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture
def provider():
    with serving() as server:
        yield server


@pytest.fixture(
    params=[pytest.param(one, id=one.commit, marks=needs(one)) for one in (R8F54533, R4B6985D)]
)
def release(request):
    return request.param


@pytest.fixture
def start(tmp_path, provider, release):
    """Returns a function that starts a node of either release."""
    with LocalServer(tmp_path / "nats") as server, ExitStack() as stack:

        def start_node(name, *, is_old):
            environ = provider.environ("openai") | (release.environ if is_old else {})
            node = Member(tmp_path / name, server.url, "--budget", "1MJ", inside=prefix(environ))
            node.start()
            stack.callback(node.stop)
            await_true(f"{name} is ready", node.is_ready)
            return node

        yield start_node


def assert_refused(request):
    with pytest.raises(NodeError, match="which runs on old; stop all nodes") as raised:
        request()
    assert raised.value.code == "MX2030"


def test_live_old_node_is_refused_whichever_starts_first(start, tmp_path):
    old = start("old", is_old=True)
    old.await_joined()
    new = start("new", is_old=False)
    assert_refused(lambda: new.client.submit("samples:hello.wasm", funds="1 J"))
    assert list(old.nodes()) == ["old"]
    old.stop()
    new.await_joined()

    old = start("old", is_old=True)
    old.await_joined()
    await_true("it warns", lambda: "runs on old" in str(new.client.ask(membership()).warnings))
    (work := tmp_path / "work").mkdir()
    with placing_on(old, [old, new]):
        job = old.client.submit(["sleep", "3600"], cwd=work, carry=True, funds="1 J")
        await_true("the job runs", lambda: job.info().pid)
    assert_refused(new.client.process(job.name).kill)
    assert_refused(lambda: new.client.ask(drain("old", on=True)))
    assert_refused(lambda: new.client.submit("samples:hello.wasm", account="default@old"))
    status = new.client.submit("samples:hello.wasm", funds="1 J").wait()
    assert (status.outcome, status.node) == ("finished", "new")


@pytest.mark.parametrize("has_crashed", [False, True], ids=["stopped", "crashed"])
def test_upgrade_keeps_unfinished_jobs_accounts_and_bills(start, tmp_path, provider, has_crashed):
    """Node c stays down on the old release."""
    agents = Agents(tmp_path / "agents", provider)
    nodes = a, b, _ = [start(name, is_old=True) for name in "abc"]
    for node in nodes:
        node.await_joined()
    a.client.open_account("lab", funds="500 kJ")
    a.client.open_account("savings", funds="7 J")
    grant = a.client.make_grant(NewGrant(energy="50 J", account="lab")).grant
    terms = {"funds": "20 kJ", "restart": "lost"}
    with placing_on(b, nodes):
        agents.submit(a, "service", "lab", is_service=True, **terms)
        agents.advance("service", 1)
        agents.submit(a, "batch", "lab", count=6, parallel=2, **terms)
        agents.advance("batch", 2)
        await_true("the next jobs run", lambda: len(agents.starts("batch")) == 4)
    for node in nodes:
        if has_crashed:
            node.lose_power()
        node.stop()

    nodes = a, b = [start(name, is_old=False) for name in "ab"]
    await_true("c is taken over", lambda: any(row.accounts_on for row in a.nodes().values()))
    agents.advance("service", 1)
    agents.advance("batch", 4)
    assert b.client.process("batch").wait().batch.succeeded == 6
    assert agents.calls("batch") == Counter(range(1, 7))
    assert len(list(agents.directory("batch").glob("result-*"))) == 6
    b.client.process("service").kill()
    agents.await_reported(b)
    assert account(b, "savings").balance_credits == 7_000_000
    assert grant.id in [one.id for one in b.client.grants()]
    for node in nodes:
        node.stop()
        audit = maxwell("audit", str(node.state), cwd=tmp_path)
        assert audit.code == 0, audit.err
