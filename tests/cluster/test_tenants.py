"""Accounts and grants work through any node, and their credits stay on the home node."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

import maxwell
from maxwell.cluster.node_api_models import drain
from maxwell.errors import ConfigError, GrantError, InsufficientEnergy, NodeError
from maxwell.market.grants.token import GrantIssuer, Terms, narrow
from maxwell.records.api.models import NewGrant
from maxwell.records.api.state_dir import read_connection_info
from support.cluster.nodes import cluster
from support.guests import wasm, write
from support.node.fake_engine import Client
from support.program import await_true
from support.program import maxwell as cli

pytestmark = [pytest.mark.native, pytest.mark.slow]

CAT = """(module
  (import "wasi_snapshot_preview1" "fd_read" (func $read (param i32 i32 i32 i32) (result i32)))
  (import "wasi_snapshot_preview1" "fd_write" (func $write (param i32 i32 i32 i32) (result i32)))
  (memory (export "memory") 1)
  (func (export "_start")
    (i32.store (i32.const 0) (i32.const 16))
    (loop $next
      (i32.store (i32.const 4) (i32.const 4096))
      (drop (call $read (i32.const 0) (i32.const 0) (i32.const 1) (i32.const 4)))
      (drop (call $write (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 8)))
      (br_if $next (i32.load (i32.const 4))))))"""


@contextmanager
def three_nodes(root):
    """Starts nodes a and b with the same signing key, and c with its own."""
    own_key = {"c": ("env", f"MAXWELL_DATA_DIR={root / 'data'}")}
    with cluster(root, "a", "b", "c", has_page=True, inside=own_key) as started:
        yield started


@pytest.fixture(scope="module")
def members(tmp_path_factory):
    with three_nodes(tmp_path_factory.mktemp("tenants")) as started:
        yield started


def holder(member, token, transport="tcp"):
    if transport == "socket":
        return maxwell.connect_sync(member.state, grant=token)
    return maxwell.connect_sync(read_connection_info(member.state).url, token="", grant=token)


def issue(member, **terms):
    return member.client.make_grant(NewGrant(energy="200 J", **terms))


def sleeper(client, **terms):
    return client.submit("samples:sleeper.wasm", args=["600000"], **{"funds": "20 J", **terms})


def balances(member):
    return {account.name: account.balance_credits for account in member.client.accounts()}


@contextmanager
def drained(*nodes):
    for node in nodes:
        node.client.ask(drain(node.name, on=True))
    yield
    for node in nodes:
        node.client.ask(drain(node.name, on=False))


@pytest.mark.parametrize(("entry", "transport"), [(1, "socket"), (2, "tcp")])
def test_grant_uploads_and_streams_through_another_node(members, tmp_path, entry, transport):
    module, data = write(tmp_path, "cat", wasm(CAT)), os.urandom(3 << 19)  # Over a NATS message.
    (tmp_path / "input").write_bytes(data)
    with holder(members[entry], issue(members[0]).token, transport) as alice:
        uploaded = alice.submit(module, stdin=str(tmp_path / "input"))
        attached = alice.submit(module, stdin=subprocess.PIPE)
        attached.write([data])
        paid = 0
        for job in (uploaded, attached):
            paid += job.wait().paid_credits
            assert b"".join(chunk for _, chunk in job.output()) == data
        assert alice.grants()[0].left_uj == 200_000_000 - paid


def test_holders_manage_only_their_own_jobs_through_every_node(members):
    a, b, c = members
    first, second = issue(a, holder="ann"), issue(c, holder="ben")
    own = sleeper(b.client, name="private")
    with holder(c, first.token) as ann, holder(a, second.token) as ben:
        jobs = [sleeper(client, name="job") for client in (ann, ben)]
        for member in members:
            with holder(member, first.token) as client:
                assert [(p.name, p.node) for p in client.processes(ended=True)] == [("job", "a")]
                for name in ("private", "job@ben", f"job@{second.grant.id}"):
                    with pytest.raises(NodeError, match="not found for this grant"):
                        client.process(name).kill()
        with pytest.raises(NodeError, match="ambiguous"):
            b.client.process("job").info()
        assert jobs[0].fund("100 J").balance_credits > 100_000_000
        assert b.client.process("job@ben").fund("100 J").node == "c"
        jobs[0].kill("done")
        assert jobs[0].wait().reason == "done"
        ann.revoke_grant(narrow(first.token, Terms(energy_uj=1)))
        assert b.client.revoke_grant(second.grant.id).node == "c"
        assert jobs[1].wait().reason == "its grant was revoked"
        with pytest.raises(GrantError, match="revoked"):
            sleeper(ben)
    own.kill()


def test_operator_sees_the_submitted_name_through_every_node(members):
    with holder(members[0], issue(members[0]).token) as alice:
        job = sleeper(alice, name="nightly")
        for member in members:
            assert "nightly" in {process.name for process in member.client.processes()}
        job.kill()
        for member in members:
            assert member.client.process("nightly").wait().name == "nightly"
            with pytest.raises(NodeError, match="has exited"):
                member.client.process(f"nightly@{alice.grants()[0].id}").kill()


@pytest.mark.tier("ci")
def test_forwarding_adds_no_authority(members):
    a, _, c = members
    token = issue(a).token
    with holder(c, token) as alice, holder(c, token, "socket") as local:
        for refused in (alice.accounts, partial(alice.make_grant, NewGrant(energy="1 J"))):
            with pytest.raises(GrantError, match="only permits"):
                refused()
        for client in (alice, local):
            with pytest.raises(ConfigError, match=r"not permitted|only modules"):
                client.submit(["true"], carry=True)
            with pytest.raises(ConfigError, match="no account"):
                sleeper(client, account="default@c")
        http, headers = Client(port=alice.address.port), {"Authorization": f"Bearer {token}"}
        on_disk = Path(maxwell.__file__).with_name("samples") / "hello.wasm"
        work = {"process": {"module": str(on_disk)}}
        assert http.ask("POST", "/v1/processes", work, **headers)[0] == 400
        for path in ("/v1/cluster/issuers", "/v1/nodes", "/v1/processes/../cluster/issuers"):
            assert http.ask("GET", path, None, **headers)[0] in (401, 404)
        http.close()
    foreign = GrantIssuer(bytes(32)).sign("alice", Terms(energy_uj=1, expires_s=2**32))
    with holder(c, foreign) as stranger, pytest.raises(GrantError):
        stranger.processes()


def test_account_works_through_another_node(members, tmp_path):
    a, b, c = members
    assert b.client.open_account("lab@a", funds="300 J").node == "a"
    assert c.client.fund_account("lab", "100 J").balance_credits == 400_000_000
    c.client.revoke_grant(issue(b, account="lab").token)
    module = write(tmp_path, "echo", wasm(CAT))
    attached = b.client.submit(module, account="lab", stdin=subprocess.PIPE)
    attached.write([b"hello\n"])
    assert list(attached.logs()) == ["hello"]
    with pytest.raises(ConfigError, match="pinned to node b"):
        b.client.submit(["true"], account="lab")
    with pytest.raises(InsufficientEnergy):
        sleeper(b.client, account="lab", funds="1 kJ")
    with drained(a):
        job = sleeper(b.client, account="lab")
    for count, member in enumerate(members, 1):
        balance = member.client.process(job.name).fund("100 J").balance_credits
        assert 0 < balance - count * 100_000_000 <= 20_000_000
    job.kill()
    assert job.wait().account == "lab"
    await_true("the bill is paid", lambda: all(g.account != "lab" for g in c.client.grants()))
    c.client.close_account("lab")
    assert "lab" not in balances(a)


def test_batches_work_through_another_node(members, tmp_path):
    a, b, c = members
    a.client.open_account("sweeps", funds="500 J")
    argv = ["sh", "-c", "touch result-$MAXWELL_INDEX"]
    batch = b.client.submit(argv, account="sweeps", carry=True, cwd=tmp_path, count=2)
    assert batch.wait().outcome == "finished"
    assert {path.name for path in tmp_path.glob("result-*")} == {"result-1", "result-2"}
    for _ in range(2):
        with holder(c, issue(a).token) as client:
            batch = client.submit("samples:hello.wasm", name="sweep", count=2)
            assert batch.wait().outcome == "finished"
            assert list(client.process("sweep-2").logs()) == ["hello, world"]


def test_ambiguous_account_requires_its_node(members):
    a, b, c = members
    for member in (a, b):
        member.client.open_account("team")
    with pytest.raises(NodeError, match="ambiguous: it exists on nodes a, b"):
        sleeper(c.client, account="team")
    for name in ("nobody", "team@nowhere", "team@c", "team@"):
        with pytest.raises(NodeError, match="not found"):
            c.client.fund_account(name, "1 J")
    c.client.fund_account("team@b", "2 J")
    a.client.fund_account("team", "1 J")
    assert balances(c).items() >= {"team@a": 1_000_000, "team@b": 2_000_000}.items()


def test_drained_node_warns_about_pinned_jobs(members, tmp_path):
    a, b, _ = members
    with drained(a), holder(b, issue(a).token) as alice:
        for target in (("--", "true"), ("--dir", f"{tmp_path}:/data", "samples:hello.wasm")):
            result = cli("submit", "--node", str(a.state), *target, cwd=tmp_path)
            assert (result.code, "node a is drained" in result.err) == (0, True), result.err
        assert "node a is drained" in alice.submit("samples:hello.wasm").wait().warnings[0]
        assert a.client.submit("samples:hello.wasm").wait().warnings == ()


MAIN = """
import pathlib, subprocess, sys, time
import installed

print("started", flush=True)
while not pathlib.Path(sys.argv[1]).exists():
    time.sleep(0.1)
assert pathlib.Path("latest").is_symlink()
assert pathlib.Path(sys.prefix).samefile(".venv")
author = subprocess.check_output(["git", "log", "--format=%an"], text=True).strip()
total = installed.total(pathlib.Path("latest").read_text())
pathlib.Path("données brutes/résultat 結果.txt").write_text(f"{author} {total}")
"""


def git(project, *arguments):
    identity = ("-c", f"user.name={project.name.split()[0]}", "-c", "user.email=a@example.org")
    return subprocess.check_output(["git", *identity, *arguments], cwd=project, text=True)


def python_project(project):
    (project / "données brutes").mkdir(parents=True)
    (project / "données brutes/größe 1.txt").write_text("1 2 3")
    (project / "latest").symlink_to("données brutes/größe 1.txt")
    (project / "main.py").write_text(MAIN)
    (project / ".gitignore").write_text(".venv\n")
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", project / ".venv"], check=True)
    (packages,) = project.glob(".venv/lib/*/site-packages")
    (packages / "installed.py").write_text("def total(text): return sum(map(int, text.split()))")
    for arguments in (("init", "-q"), ("add", "."), ("commit", "-qm", "Add the project")):
        git(project, *arguments)
    return project


def test_two_tenants_get_results_and_an_exact_bill_when_a_node_is_killed(tmp_path):
    gate, opening = tmp_path / "gate", 2_000_000_000
    projects = {name: python_project(tmp_path / f"{name} prøject") for name in ("alice", "bob")}
    with three_nodes(tmp_path) as (a, b, c), ThreadPoolExecutor(1) as pool:
        for member, name in ((a, "alice"), (b, "bob"), (c, "carol")):
            member.client.open_account(name, funds="2 kJ")
        carol = holder(a, issue(c).token)
        waiting = pool.submit(sleeper(carol).wait)
        with drained(a, b):
            await_true(
                "only c accepts jobs",
                lambda: a.nodes()["b"].state == b.nodes()["a"].state == "draining",
            )
            argv = [".venv/bin/python", "main.py", str(gate)]
            terms = {"carry": True, "restart": "lost", "funds": "300 J"}
            jobs = [
                entry.client.submit(argv, account=name, cwd=projects[name], **terms)
                for entry, name in ((b, "alice"), (a, "bob"))
            ]
            for job in jobs:
                await_true("it runs", lambda job=job: "started" in list(job.logs(follow=False)))
                assert job.info().node == "c"
        c.kill()

        with carol:
            for request in (waiting.result, carol.processes):
                with pytest.raises(NodeError, match="grant is on node c, which is not responding"):
                    request()
        for account in ("carol", "carol@c"):
            with pytest.raises(NodeError, match="not responding"):
                sleeper(a.client, account=account)

        gate.touch()
        assert [job.wait().exit_code for job in jobs] == [0, 0]
        for name, project in projects.items():
            assert (project / "données brutes/résultat 結果.txt").read_text() == f"{name} 6"
            assert len(git(project, "status", "--porcelain").splitlines()) == 1

        def check_report(member, reservations):
            await_true(
                "the bills are paid",
                lambda: sum(g.account in projects for g in member.client.grants()) == reservations,
            )
            report = cli("report", "--json", "--node", str(member.state), cwd=tmp_path)
            assert report.code == 0, report.err
            for name in projects:
                rows = [row for row in json.loads(report.out) if row["account"] == name]
                paid, earned, income, reserved = (
                    sum(int(row[f"{key}_credits"]) for row in rows)
                    for key in ("paid", "earned", "basic_income", "reserved")
                )
                assert paid > 0
                assert reserved == reservations * 150_000_000
                assert opening - balances(member)[name] == paid - earned - income + reserved, rows

        check_report(a, reservations=2)
        c.start()
        c.await_joined()
        check_report(c, reservations=0)
