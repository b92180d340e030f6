"""A running cluster of the previous release is upgraded one node at a time, and then loses a node.

`support.cluster.old_release` builds that release. Each job appends to a journal outside its
directory, which shows how often it ran.
"""

import json
import shutil
from collections import Counter
from contextlib import ExitStack

import pytest

from maxwell.client.sync import connect_sync
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.errors import GrantError
from maxwell.records.api.models import NewGrant
from maxwell.records.model_bill import total
from maxwell.version import __version__
from support.cluster.mixed_nodes import DEFAULT_OPTIONS, Agents, account, needs, numbers, prefix
from support.cluster.nodes import Member, placing_on, set_draining
from support.cluster.old_release import PREVIOUS
from support.program import await_true, maxwell
from support.provider import serving

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1_200), pytest.mark.tier("29"), needs(PREVIOUS)]
NAMES = ("a", "b", "c")
STEP = 10
COUNT = 5 * STEP
# A job with a higher index than the number in `limit` waits, so the batch outlasts every step.
JOB = """echo $MAXWELL_INDEX >> "$0/starts"
until [ $MAXWELL_INDEX -le "$(cat "$0/limit")" ]; do sleep 0.5; done
echo $MAXWELL_INDEX >> "$0/exits"; echo done > result-$MAXWELL_INDEX"""
SERVICE = 'exec 9> "$0/lock"; flock -n 9 || touch "$0/overlap"; exec sleep 3600'
VM = """token=$(cat /proc/sys/kernel/random/uuid); echo $token
until [ -e go ]; do sleep 0.2; done; echo $token > result"""


def authorization(directory):
    """Returns the NATS users, with the permissions that the old release asks for."""
    users = []
    for name in NAMES:
        printed = maxwell("cluster", "permissions", name, cwd=directory, env=PREVIOUS.environ)
        users.append({"user": name, "password": "secret", "permissions": json.loads(printed.out)})
    return f"authorization {json.dumps({'users': users})}"


class Deployment:
    """Three nodes that start on the previous release, with `options` and `environ`."""

    def __init__(self, root, stack, options=(), environ=None):
        self.root, self.stack, self.nodes = root, stack, {}
        self.options, self.environ = options, environ or {}
        settings = authorization(root)
        self.nats = stack.enter_context(LocalServer(root / "nats", settings=settings))
        self.limit = 0
        for name in NAMES:
            self.start(name, is_old=True)
        self.await_members()

    def await_members(self):
        def sees_all(node):
            states = [row.state for row in node.nodes().values()]
            return states.count("up") + states.count("draining") == len(NAMES)

        await_true("all nodes are up", lambda: all(map(sees_all, self.nodes.values())))

    def start(self, name, *, is_old):
        url = self.nats.url.replace("//", f"//{name}:secret@")
        inside = prefix(self.environ | (PREVIOUS.environ if is_old else {}))
        node = self.nodes[name] = Member(self.root / name, url, *self.options, inside=inside)
        node.start()
        self.stack.callback(node.stop)
        await_true(f"{name} is ready", node.is_ready)

    def advance(self):
        """Lets the next jobs of the batch finish."""
        self.limit += STEP
        (self.root / "limit").write_text(str(self.limit))
        await_true(
            f"{self.limit} jobs are done", lambda: len(numbers(self.root / "exits")) == self.limit
        )

    def upgrade(self, name, advance, pinned=()):
        """Follows the manual: drains the node, waits for its jobs and restarts it.

        `advance` lets the node's jobs finish, except those named in `pinned`.
        """
        node = self.nodes[name]
        set_draining(list(self.nodes.values()), name, on=True)
        advance()
        await_true(
            f"{name} has no jobs",
            lambda: all(
                p.node != name or p.batch or p.name in pinned for p in node.client.processes()
            ),
        )
        node.stop()
        self.start(name, is_old=False)
        self.await_members()
        assert node.nodes()[name].version == __version__
        set_draining(list(self.nodes.values()), name, on=False)

    def destroy(self, name):
        """Kills a node, deletes its state, and waits until a peer has its accounts."""
        node = self.nodes.pop(name)
        node.lose_power()
        node.kill()
        shutil.rmtree(node.state)
        await_true(
            f"{name} is taken over",
            lambda: all(peer.nodes()[name].accounts_on for peer in self.nodes.values()),
        )


@pytest.mark.parametrize("order", ["abc", "cba"], ids=["home-first", "home-last"])
def test_rolling_upgrade_keeps_jobs_accounts_and_grants(tmp_path, order):
    for name in ("batch", "service"):
        (tmp_path / name).mkdir()
    with ExitStack() as stack:
        deployment = Deployment(tmp_path, stack)
        nodes = deployment.nodes
        home = nodes["a"].client
        home.open_account("lab", funds="30 kJ")
        home.open_account("savings", funds="7 J")
        kept, revoked = (home.make_grant(NewGrant(energy="50 J", account="lab")) for _ in range(2))
        home.revoke_grant(revoked.grant.id)
        home.submit("samples:hello.wasm", name="earlier", funds="1 J").wait()
        for name, script, terms in (
            ("service", SERVICE, {"restart": "always"}),
            ("batch", JOB, {"count": COUNT, "parallel": 2}),
        ):
            command = ["sh", "-c", script, str(tmp_path)]
            home.submit(
                command,
                name=name,
                cwd=tmp_path / name,
                carry=True,
                account="lab",
                funds="200 J",
                **terms,
            )
        deployment.advance()

        for name in order:
            deployment.upgrade(name, deployment.advance)
            assert account(nodes[name], "savings").balance_credits == 7_000_000
            assert kept.grant.id in [grant.id for grant in nodes[name].client.grants()]
            assert nodes[name].client.process("earlier").info().outcome == "finished"
            assert nodes[name].client.process("service").info().outcome is None

        deployment.advance()
        b, c = nodes["b"], nodes["c"]
        assert b.client.process("batch").wait().batch.succeeded == COUNT
        once = Counter(range(1, COUNT + 1))
        assert numbers(tmp_path / "starts") == numbers(tmp_path / "exits") == once
        assert {path.name for path in (tmp_path / "batch").iterdir()} == {
            f"result-{i}" for i in once
        }

        deployment.destroy("a")
        assert account(c, "savings").balance_credits == 7_000_000
        job = c.client.submit("samples:hello.wasm", account="lab", funds="1 J")
        assert job.wait().outcome == "finished"
        with connect_sync(c.state, grant=kept.token) as tenant:
            assert tenant.submit("samples:hello.wasm", funds="1 J").wait().outcome == "finished"
        with connect_sync(c.state, grant=revoked.token) as tenant, pytest.raises(GrantError):
            tenant.submit("samples:hello.wasm", funds="1 J")
        service = c.client.process("service")
        await_true("the service runs", lambda: service.info().node in ("b", "c"))
        assert service.info().outcome is None
        assert not (tmp_path / "overlap").exists()
        assert numbers(tmp_path / "starts") == once
    for node in (b, c):
        audit = maxwell("audit", str(node.state), cwd=tmp_path)
        assert audit.code == 0, audit.err


@pytest.mark.parametrize("order", ["abc", "cba"], ids=["home-first", "home-last"])
def test_rolling_upgrade_keeps_a_batch_with_a_total(tmp_path, order):
    """NATS keeps the permissions of the old release throughout."""
    with serving() as provider, ExitStack() as stack:
        environ = provider.environ("openai")
        deployment = Deployment(tmp_path, stack, DEFAULT_OPTIONS, environ)
        nodes, agents = deployment.nodes, Agents(tmp_path / "agents", provider)
        terms = {"parallel": 3, "total_spend_max": "1 USD"}
        agents.submit(nodes["a"], "batch", "default", count=5 * 4, **terms)
        agents.advance("batch", 4)
        for name in order:
            deployment.upgrade(name, lambda: agents.advance("batch", 4))
        agents.advance("batch", 4)
        agents.submit(nodes["a"], "later", "default", count=4, **terms)
        agents.advance("later", 4)

        for name, count in (("batch", 20), ("later", 4)):
            status = nodes["b"].client.process(name).wait()
            bill, once = total(status.models), Counter(range(1, count + 1))
            assert status.batch.succeeded == count
            assert (bill.cost_microusd, bill.unconfirmed_microusd) == (count * 10_000, 0)
            assert agents.starts(name) == agents.calls(name) == once
            assert len(list(agents.directory(name).glob("result-*"))) == count
        for node in nodes.values():
            agents.await_reported(node)
        assert "Violation" not in (tmp_path / "nats/nats.log").read_text()
    for node in nodes.values():
        audit = maxwell("audit", str(node.state), cwd=tmp_path)
        assert audit.code == 0, audit.err


def suspend_vm(node, name, directory, **terms):
    """Starts and pauses a VM, and returns a token that it has only in its memory."""
    directory.mkdir()
    job = node.client.submit(["sh", "-c", VM], name=name, cwd=directory, vm=True, **terms)
    await_true(f"{name} has booted", lambda: list(job.logs(follow=False)))
    job.pause()
    await_true(f"{name} is on disk", lambda: job.info().checkpoint_bytes)
    (token,) = job.logs(follow=False)
    return token


def check_vm_resumes(node, name, directory, token):
    job = node.client.process(name)
    await_true(f"{name} is still paused", lambda: job.info().paused_by_user)
    job.resume()
    job.write_file("go", "")
    status = job.wait()
    assert (status.outcome, status.exit_code, status.restarts) == ("finished", 0, 0), job.why()
    assert (directory / "result").read_text().split() == token.split()


@pytest.mark.usefixtures("vm_environment")
@pytest.mark.parametrize("order", ["abc", "cba"], ids=["home-first", "home-last"])
def test_rolling_upgrade_keeps_agents_limits_and_suspended_vms(tmp_path, order):
    with serving() as provider, ExitStack() as stack:
        environ = provider.environ("openai")
        deployment = Deployment(tmp_path, stack, DEFAULT_OPTIONS, environ)
        nodes, agents = deployment.nodes, Agents(tmp_path / "agents", provider)
        home = nodes["a"].client
        home.open_account("lab", share="30 %")
        home.open_account("team", share="30 %", spend_max="0.205 USD/day")
        await_true("lab has income", lambda: account(nodes["a"], "lab").balance_credits > 10**7)
        grant = home.make_grant(NewGrant(energy="10 J", account="lab"))
        (tmp_path / "data").mkdir()
        vms = {"moving": {}, "pinned": {"dirs": [f"{tmp_path / 'data'}:/data"]}}
        tokens = {vm: suspend_vm(nodes["a"], vm, tmp_path / vm, **vms[vm]) for vm in vms}
        agents.submit(nodes["a"], "service", "lab", is_service=True, restart="always")
        agents.submit(nodes["a"], "batch", "lab", count=5 * 4, parallel=3)

        def advance():
            agents.advance("service", 1)
            agents.advance("batch", 4)

        advance()
        for number, name in enumerate(order):
            limited = agents.submit(nodes["a"], f"limited-{number}", "team")
            agents.advance(limited.name, 1)
            assert limited.wait().outcome == "finished"
            deployment.upgrade(name, advance, pinned=["pinned"])
            assert account(nodes[name], "team").spent_today_microusd == agents.invoice["team"]
            assert grant.grant.id in [one.id for one in nodes[name].client.grants()]
            assert nodes[name].client.process("service").info().outcome is None
        advance()
        a, b, c = (nodes[name] for name in NAMES)
        assert b.client.process("batch").wait().batch.succeeded == 20
        assert agents.starts("batch") == Counter(range(1, 21))
        assert len(list(agents.directory("batch").iterdir())) == 20
        for vm, token in tokens.items():
            check_vm_resumes(a, vm, tmp_path / vm, token)

        for name, host, payer, terms in (
            ("daily", b, "team", {}),
            ("total", c, "lab", {"total_spend_max": "1 USD"}),
        ):
            with placing_on(host, [a, b, c]):
                batch = agents.submit(a, name, payer, count=4, parallel=4, **terms)
                agents.advance(name, 4)
                assert batch.wait().batch.succeeded == 4
            ended = a.client.processes(ended=True)
            assert {p.node for p in ended if p.name.startswith(name) and not p.batch} == {host.name}
        service = c.client.process("service")
        with placing_on(a, [a, b, c]):
            await_true("the service is at home", lambda: service.info().node == "a")
        agents.await_reported(b)

        survivor = agents.submit(b, "survivor", "team", count=16, parallel=3, restart="lost")
        await_true("the batch runs", lambda: len(agents.starts("survivor")) == 3)
        deployment.destroy("a")
        agents.advance("service", 1)
        service.kill()
        agents.release("survivor", 16)
        assert survivor.wait().batch.succeeded == len(agents.calls("survivor")) < 16
        assert 180_000 <= agents.invoice["team"] <= 205_000
        assert set(agents.calls("service").values()) == {1}
        agents.await_reported(c)
        with connect_sync(c.state, grant=grant.token) as tenant:
            assert tenant.submit("samples:hello.wasm", funds="1 J").wait().outcome == "finished"
    for node in (b, c):
        audit = maxwell("audit", str(node.state), cwd=tmp_path)
        assert audit.code == 0, audit.err
