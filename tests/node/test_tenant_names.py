"""Each grant has its own job names, and the operator can address every job."""

import json
from contextlib import ExitStack
from pathlib import Path

import pytest

import maxwell
from maxwell.cli import main
from maxwell.client.sync import SyncNode
from maxwell.errors import ConfigError, NodeError
from maxwell.records.api.models import NewGrant, Submission
from support.program import await_true

pytestmark = pytest.mark.native


@pytest.fixture(scope="module")
def operator():
    with maxwell.local_node(cells=1) as node, SyncNode(node.address) as client:
        yield client


@pytest.fixture
def tenants(operator):
    with ExitStack() as stack:
        clients = []
        for holder in ("alice", "bob"):
            issued = operator.make_grant(NewGrant(energy="10 J", holder=holder))
            stack.callback(operator.revoke_grant, issued.grant.id)
            address = operator.address._replace(grant=issued.token)
            clients.append(stack.enter_context(SyncNode(address)))
        yield clients


def sleeper(client, name):
    return client.submit("samples:sleeper.wasm", args=["600000"], name=name, funds="2 J")


def test_tenants_and_operator_use_the_same_name(operator, tenants):
    jobs = [sleeper(client, "job") for client in (*tenants, operator)]
    assert {job.name for job in jobs} == {job.info().name for job in jobs} == {"job"}
    assert len({job.info().pid for job in jobs}) == 3
    with pytest.raises(NodeError, match="name 'job' is already in use"):
        sleeper(tenants[0], "job")
    for job in reversed(jobs):
        assert job.why().startswith("job is ")
        job.kill()
        assert job.wait().name == "job"
        with pytest.raises(NodeError, match="'job' has exited"):
            job.kill()


def test_operator_addresses_each_job(operator, tenants):
    alice, bob = tenants
    first = sleeper(alice, "train").info()
    assert operator.process("train").info().pid == first.pid
    second, grant_id = sleeper(bob, "train").info(), bob.grants()[0].id
    with pytest.raises(NodeError, match="'train' is ambiguous") as raised:
        operator.process("train").kill()
    assert f"train@{grant_id}" in raised.value.hint
    for tenant in ("bob", grant_id, grant_id[:8]):
        assert operator.process(f"train@{tenant}").info().pid == second.pid
    operator.process("train@alice").kill("maintenance")
    assert alice.process("train").wait().reason == "maintenance"
    assert operator.process("train").info().pid == second.pid


def test_tenant_cannot_detect_other_jobs(tenants):
    alice, bob = tenants
    sleeper(alice, "secret")
    full_name = f"secret@{alice.grants()[0].id}"
    for name in ("secret", "secret@alice", full_name, "absent"):
        with pytest.raises(NodeError, match=f"^process '{name}' not found for this grant$"):
            bob.process(name).info()
    with pytest.raises(ConfigError):
        sleeper(bob, full_name)
    assert bob.processes(ended=True) == []


def test_hint_names_no_batch_of_another_tenant(tenants):
    alice, bob = tenants
    alice.submit("samples:hello.wasm", name="secret", count=2, funds="2 J").wait()
    with pytest.raises(ConfigError, match="not a batch") as caught:
        list(sleeper(bob, "secrets").tasks())
    assert "secret" not in caught.value.hint


def test_generated_names_and_idempotency_keys_are_per_tenant(tenants):
    process = {"module": "samples:hello.wasm", "funds": "2 J"}
    for client in tenants:
        names = [client.send(Submission(id=key, process=process))[0].name for key in "aab"]
        assert names == ["hello", "hello", "hello-2"]
        assert sorted(p.name for p in client.processes(ended=True)) == ["hello", "hello-2"]


def test_longest_name_is_usable(tenants):
    job = tenants[0].submit("samples:hello.wasm", name="n" * 64)
    assert list(job.logs()) == ["hello, world"]


def test_operator_sees_the_submitted_name(operator, tenants):
    with operator.opened("GET", "/v1/events?samples=1") as response:
        job = sleeper(tenants[0], "nightly").info()
        events = map(json.loads, response)
        changes = (event["process"] for event in events if "change" in event)
        assert next(p["name"] for p in changes if p["pid"] == job.pid) == "nightly"
        sampled = (process for event in events for process in event.get("processes", ()))
        assert next(p["name"] for p in sampled if p["pid"] == job.pid) == "nightly"
    (listed,) = (process for process in operator.processes() if process.name == "nightly")
    assert listed.qualified_name == f"nightly@{tenants[0].grants()[0].id}"
    with operator.opened("GET", "/metrics") as response:
        assert b'process="nightly"' in response.read()
    handle = operator.process("nightly")
    assert {handle.info().name, handle.kill().name, handle.wait().name} == {"nightly"}
    records = Path(operator.info().state) / "records"

    def stored(name):
        return b"".join(path.read_bytes() for path in records.rglob(name))

    for name in ("events.jsonl", "receipts.cbor"):
        await_true(f"{name} has the job", lambda name=name: b"nightly" in stored(name))
    assert b"nightly@" not in stored("receipts.cbor")
    logged = (
        json.loads(line) for line in stored("events.jsonl").splitlines() if b"nightly" in line
    )
    assert {event["process"] for event in logged} == {"nightly"}


def test_reused_name_refers_to_the_latest_job(operator, tenants):
    for client in (operator, *tenants, operator, tenants[0]):
        pid = client.submit("samples:hello.wasm", name="again", funds="2 J").wait().pid
        assert operator.process("again").wait().pid == pid


def test_listed_names_identify_active_jobs(operator, tenants):
    for job in reversed([sleeper(client, "twin") for client in (*tenants, operator)]):
        for process in operator.processes():
            assert operator.process(process.name).info().pid == process.pid
        job.kill()
        job.wait()


def test_queued_job_does_not_resolve_to_a_tenant(operator, tenants):
    job = sleeper(tenants[0], "sweep-2")
    terms = {"args": ["600000"], "funds": "2 J", "count": 2, "parallel": 1}
    batch = operator.submit("samples:sleeper.wasm", name="sweep", **terms)
    with pytest.raises(NodeError, match="still queued"):
        operator.process("sweep-2").kill()
    (listed,) = (process for process in operator.processes() if process.pid == job.info().pid)
    assert listed.name == listed.qualified_name
    batch.kill()


def test_ps_names_a_job_for_its_holder_and_the_operator(operator, tenants, monkeypatch, capsys):
    alice, bob = tenants
    pid = sleeper(alice, "listed").info().pid
    monkeypatch.setenv("MAXWELL_NODE", operator.address.socket)
    for client, pids in ((operator, [pid]), (alice, [pid]), (bob, [])):
        monkeypatch.setenv("MAXWELL_GRANT", client.address.grant)
        code = main(["ps", "--json", "listed"])
        listed = json.loads(capsys.readouterr().out or "[]")
        assert ([process["pid"] for process in listed], bool(code)) == (pids, not pids)
