"""Commands, limits and bills work between a node of the previous release and a current one."""

import asyncio
import json

import nats
import pytest

from maxwell.cluster.core.row_versions import decode_job
from maxwell.cluster.transport.jetstream import STREAM, SUBJECTS
from maxwell.cluster.transport.local_nats_server import LocalServer
from support.cluster.mixed_nodes import DEFAULT_OPTIONS, Agents, account, needs, prefix, reported
from support.cluster.nodes import cluster, placing_on, set_draining
from support.cluster.old_release import PREVIOUS
from support.program import await_true, maxwell
from support.provider import serving

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600), needs(PREVIOUS)]
ENVIRONS = {"old": PREVIOUS.environ, "new": {}}
BUDGET = ("--budget", "1MJ")


@pytest.fixture
def provider():
    with serving() as server:
        yield server


@pytest.fixture
def agents(tmp_path, provider):
    return Agents(tmp_path / "agents", provider)


@pytest.fixture
def url(tmp_path):
    with LocalServer(tmp_path / "nats") as server:
        yield server.url


@pytest.fixture
def options():
    return DEFAULT_OPTIONS


@pytest.fixture
def nodes(tmp_path, provider, url, options):
    inside = {name: prefix(provider.environ("openai") | ENVIRONS[name]) for name in ENVIRONS}
    with cluster(tmp_path, *ENVIRONS, url=url, options=options, inside=inside) as members:
        yield {member.name: member for member in members}


def run(node, *arguments):
    """Runs a command of the node's own release, which must succeed."""
    result = maxwell(
        *arguments, "--node", str(node.state), cwd=node.state.parent, env=ENVIRONS[node.name]
    )
    assert result.code == 0, result.err
    return result.out.decode()


def has_stored_bill(url, name):
    async def read():
        async with await nats.connect(url) as client:
            return await client.jetstream().get_last_msg(STREAM, f"{SUBJECTS}job.{name}")

    return any(attempt.used for attempt in decode_job(asyncio.run(read()).data).lives)


def await_start(agents, name, times=1):
    await_true(f"{name} has started", lambda: agents.starts(name).total() == times)


@pytest.mark.parametrize("via", ENVIRONS)
def test_either_release_drains_lists_and_kills(nodes, agents, via):
    def states():
        listed = json.loads(run(nodes[via], "node", "ls", "--json"))
        return {node["name"]: node["state"] for node in listed}

    for drained, host in (("old", "new"), ("new", "old")):
        with placing_on(nodes[drained], list(nodes.values())):
            for home in nodes:
                agents.submit(nodes[home], f"{home}-{host}", "default", restart="always")
                await_start(agents, f"{home}-{host}")
        run(nodes[via], "node", "drain", drained)
        await_true("it is drained", lambda: states() == {drained: "draining", host: "up"})  # noqa: B023
        assert "draining" in run(nodes[via], "node", "ls")
        for home in nodes:
            await_start(agents, f"{home}-{host}", 2)
            job = nodes[home].client.process(f"{home}-{host}")
            await_true("it has moved", lambda: job.info().node == host)  # noqa: B023
            run(nodes[via], "kill", job.name)
            assert job.wait().outcome == "killed"
        run(nodes[via], "node", "drain", drained, "--off")
        await_true("both are up", lambda: set(states().values()) == {"up"})
    for node in nodes.values():
        assert node.client.processes() == []
        assert {agents.starts(f"{node.name}-{host}").total() for host in nodes} == {2}


@pytest.mark.parametrize("home", ENVIRONS)
@pytest.mark.parametrize("limit", ["daily", "total"])
def test_dollar_limit_holds_on_a_node_of_the_other_release(nodes, agents, home, limit):
    (peer,) = nodes.keys() - {home}
    daily, terms = "0.035 USD/day", {"count": 6, "parallel": 2}
    if limit == "total":
        daily, terms["total_spend_max"] = None, "0.035 USD"
    nodes[home].client.open_account("team", share="50 %", spend_max=daily)
    set_draining(list(nodes.values()), home, on=True)
    batch = agents.submit(nodes[home], "batch", "team", **terms)
    agents.release("batch", 6)
    assert 2 <= batch.wait().batch.succeeded < 6
    assert 20_000 <= agents.invoice["team"] <= 35_000
    ended = nodes[peer].client.processes(ended=True)
    assert {job.node for job in ended if not job.batch} == {peer}
    agents.await_reported(nodes[peer])


@pytest.mark.parametrize("options", [DEFAULT_OPTIONS, BUDGET], ids=["power", "budget"])
@pytest.mark.parametrize(("home", "worker"), [("old", "new"), ("new", "old")])
def test_each_bill_is_paid_and_reported_once(nodes, agents, url, options, home, worker):
    home, worker = nodes[home], nodes[worker]
    funds_j = 20_000 if options is BUDGET else 2
    await_true(
        "there is income", lambda: account(home, "default").balance_credits > 10**7 * funds_j
    )
    opening = home.client.open_account("lab", funds=f"{10 * funds_j} J").balance_credits
    names = ("delivered", "stored", "adopted")
    with placing_on(worker, [home, worker]):
        for name in names:
            agents.submit(home, name, "lab", is_service=True, funds=f"{funds_j} J", top_up=False)
            await_start(agents, name)

    def finish_without_home(name):
        agents.advance(name, 1)  # The home approves the call.
        home.stop()
        worker.client.process(name).kill()
        await_true("the bill is stored", lambda: has_stored_bill(url, name))

    def restart_home():
        home.start()
        home.await_joined()
        await_true("it has its accounts", lambda: not worker.nodes()[home.name].accounts_on)

    agents.advance("delivered", 1)
    worker.client.process("delivered").kill()
    agents.await_reported(worker)
    finish_without_home("stored")
    restart_home()
    agents.await_reported(home)
    finish_without_home("adopted")
    await_true("the worker has paid itself", lambda: not has_stored_bill(url, "adopted"))
    agents.await_reported(worker)
    restart_home()

    paid = sum(home.client.process(name).wait().paid_credits for name in names)
    await_true("nothing is reserved", lambda: not home.client.supply().granted_credits)
    for node in (home, worker):
        agents.await_reported(node)
        assert reported(node, "model_calls") == {"lab": 3}
        assert reported(node, "paid_credits") == {"lab": paid}
    refunded = reported(home, "basic_income_credits")["lab"]
    assert account(home, "lab").balance_credits == opening - paid + refunded
