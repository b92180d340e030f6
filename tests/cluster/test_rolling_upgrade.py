"""A running cluster of release aac8372 is upgraded one node at a time, and then loses a node.

`cluster.old_release` builds the release. Each job appends to a journal outside its directory, which
shows how often it ran.
"""

import re
import shutil
import signal
from collections import Counter
from contextlib import ExitStack

import pytest

from cluster import old_release
from cluster.nodes import Member, set_draining
from maxwell.api.models import NewGrant
from maxwell.client.sync import connect_sync
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.errors import GrantError, MaxwellError
from maxwell.version import __version__
from support.guests import REPOSITORY
from support.program import await_true, maxwell

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(1_200),
    pytest.mark.skipif(not old_release.NATIVE_MODULE.exists(), reason="aac8372 is not built"),
]
NAMES = ("a", "b", "c")
STEP = 10
COUNT = 5 * STEP
# A job with a higher index than the number in `limit` waits, so the batch outlasts every step.
JOB = """echo $MAXWELL_INDEX >> "$0/starts"
until [ $MAXWELL_INDEX -le "$(cat "$0/limit")" ]; do sleep 0.5; done
echo $MAXWELL_INDEX >> "$0/exits"; echo done > result-$MAXWELL_INDEX"""
SERVICE = 'exec 9> "$0/lock"; flock -n 9 || touch "$0/overlap"; exec sleep 3600'
# The upgraded nodes start with the same command line.
OLD_FLAGS = {"--name": "--as", "--no-web-ui": "--no-page"}


def permissions(checkout):
    """Returns the NATS users that a checkout's manual describes."""
    manual = (checkout / "docs/guides/cluster.md").read_text()
    publish = re.search(r"NODE_PUBLISH: \[.*?\n\]", manual, re.DOTALL)[0]
    user = re.search(r'\{ user: "box-1".*?\} \}', manual, re.DOTALL)[0].replace("…", "secret")
    users = "\n".join(user.replace("box-1", name) for name in NAMES)
    return f"{publish}\nauthorization {{ users: [\n{users}\n] }}"


def numbers(path):
    return Counter(map(int, path.read_text().split())) if path.exists() else Counter()


class Deployment:
    """Three nodes that start on the old release."""

    def __init__(self, root, stack):
        self.root, self.stack, self.nodes = root, stack, {}
        self.nats = stack.enter_context(
            LocalServer(root / "nats", settings=permissions(old_release.DIRECTORY))
        )
        self.limit = 0
        for name in NAMES:
            self.start(name, is_old=True)
        self.await_versions(dict.fromkeys(NAMES, "0.1.0"))

    def start(self, name, *, is_old):
        url = self.nats.url.replace("//", f"//{name}:secret@")
        prefix = ("env", f"PYTHONPATH={old_release.DIRECTORY / 'python'}") if is_old else ()
        node = self.nodes[name] = Member(self.root / name, url, inside=prefix)
        node._argv = [OLD_FLAGS.get(word, word) for word in node._argv]
        node.start()
        self.stack.callback(node.stop)
        node.await_joined()

    def await_versions(self, versions):
        def is_seen_by(node):
            up = {name: row.version for name, row in node.nodes().items() if row.state == "up"}
            return versions.items() <= up.items()

        await_true(f"all see {versions}", lambda: all(map(is_seen_by, self.nodes.values())))

    def update_permissions(self):
        """Reloads the server with the current manual's permissions, which allow the work queue."""
        config = self.root / "nats/nats.conf"
        old, new = map(permissions, (old_release.DIRECTORY, REPOSITORY))
        config.write_text(config.read_text().replace(old, new))
        self.nats.signal(signal.SIGHUP)
        log = config.with_suffix(".log")
        await_true("NATS has reloaded", lambda: "Reloaded server configuration" in log.read_text())

    def advance(self):
        """Lets the next jobs of the batch finish."""
        self.limit += STEP
        (self.root / "limit").write_text(str(self.limit))
        await_true(
            f"{self.limit} jobs are done", lambda: len(numbers(self.root / "exits")) == self.limit
        )

    def upgrade(self, name):
        """Follows the manual: drains the node, waits for its jobs and restarts it."""
        node = self.nodes[name]
        set_draining(list(self.nodes.values()), name, on=True)
        self.advance()
        await_true(
            f"{name} has no jobs",
            lambda: not any(p.node == name and not p.batch for p in node.client.processes()),
        )
        node.stop()
        self.start(name, is_old=False)
        self.await_versions({name: __version__})
        set_draining(list(self.nodes.values()), name, on=False)


def account(node, name):
    return next(a for a in node.client.accounts() if a.name.partition("@")[0] == name)


@pytest.mark.parametrize(
    ("order", "updates_permissions"),
    [("abc", False), ("cba", False), ("bac", True)],
    ids=["home-first", "home-last", "new-permissions"],
)
def test_rolling_upgrade_keeps_jobs_accounts_and_grants(tmp_path, order, updates_permissions):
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
        if updates_permissions:
            deployment.update_permissions()

        for name in order:
            deployment.upgrade(name)
            assert account(nodes[name], "savings").balance_credits == 7_000_000
            assert kept.grant.id in [grant.id for grant in nodes[name].client.grants()]
            assert nodes[name].client.process("earlier").info().outcome == "finished"
            assert nodes[name].client.process("service").info().outcome is None

        deployment.advance()
        a, b, c = (nodes[name] for name in NAMES)
        assert b.client.process("batch").wait().batch.succeeded == COUNT
        once = Counter(range(1, COUNT + 1))
        assert numbers(tmp_path / "starts") == numbers(tmp_path / "exits") == once
        assert {path.name for path in (tmp_path / "batch").iterdir()} == {
            f"result-{i}" for i in once
        }

        a.signal_all(signal.SIGKILL)
        a.kill()
        shutil.rmtree(a.state)
        await_true("a is taken over", lambda: all(n.nodes()["a"].accounts_on for n in (b, c)))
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


def test_older_node_is_named_when_it_cannot_enter_or_pause_a_job(tmp_path):
    with ExitStack() as stack:
        deployment = Deployment(tmp_path, stack)
        deployment.nodes["b"].stop()
        deployment.start("b", is_old=False)
        deployment.await_versions({"b": __version__})
        direct = deployment.nodes["a"].client.submit(["sleep", "3600"], cwd=tmp_path, funds="1kJ")
        job = deployment.nodes["b"].client.process(direct.name)
        for action in (job.pause, lambda: job.exec("true"), lambda: job.write_file("f", "text")):
            with pytest.raises(MaxwellError, match="node a runs an older version"):
                action()
        with pytest.raises(MaxwellError) as raised:
            direct.exec("true")
        assert "older version" in raised.value.hint
