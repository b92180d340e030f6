"""A grant holder's files are private, count against its own quota, and end with its grant.

The tests use a real daemon whose quotas are lowered, through its loopback listener.
"""

import hashlib
import json
import subprocess
import sys
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

import maxwell
from maxwell.batch.quotas import evicted_batches
from maxwell.market.grants.token import Terms, narrow
from maxwell.node.storage.work_directories import WorkDirectories
from maxwell.records.api.models import NewGrant
from maxwell.records.api.state_dir import SOCKET_FILE, read_connection_info
from support.node.fake_engine import Client
from support.program import CODE, HANG_S, await_true, environment

pytestmark = [pytest.mark.slow, pytest.mark.native]

HELLO = Path(maxwell.__file__).with_name("samples").joinpath("hello.wasm").read_bytes()
SLEEPER = {"module": "samples:sleeper.wasm", "args": ["600000"], "funds": "1 J", "parallel": 1}
SMALL_QUOTAS = """
from maxwell.batch import quotas
from maxwell.node.services import submissions
from maxwell.node.storage import uploads
uploads.FILES_MAX, uploads.GRANT_BYTES_MAX = 5, 1 << 20
quotas.GRANT_BATCHES_MAX, quotas.GRANT_TASK_BYTES_MAX = 2, 1_000
submissions.BATCHES_MAX = 1
"""


class Node:
    def __init__(self, state, owner):
        self.state, self.owner = state, owner
        self._info = read_connection_info(state)

    def issue(self, **terms):
        return self.owner.make_grant(NewGrant(energy="50 J", **terms))

    def ask(self, token, method, path, body=None):
        headers = {"Authorization": f"Bearer {token or self._info.token}"}
        with closing(Client(port=urlsplit(self._info.url).port)) as client:
            status, reply = client.ask(method, f"/v1/{path}", body, **headers)
        return status, json.loads(reply)

    def put(self, token, data):
        return self.ask(token, "PUT", f"uploads/{sha(data)}", data)

    def has(self, token, data):
        return self.ask(token, "GET", f"uploads/{sha(data)}")[1]["is_here"]

    def run(self, token, module, **fields):
        work = {"process": {"module": "a.wasm"}, "files": {"a.wasm": sha(module)}, **fields}
        return self.ask(token, "POST", "processes", work)

    def batch(self, token, name, value, **process):
        tasks = {"columns": ["task"], "rows": [[value]]}
        work = {"process": SLEEPER | {"name": name} | process, "tasks": tasks}
        return self.ask(token, "POST", "processes", work)

    def files_of(self, made):
        return list(self.state.glob(f"*/{made.grant.id}*"))


def sha(data):
    return hashlib.sha256(data).hexdigest()


@contextmanager
def running(root):
    (root / "sitecustomize.py").write_text(SMALL_QUOTAS)
    state, environ = root / "state", {**environment(), "PYTHONPATH": str(root)}
    argv = ["up", "--state", str(state), "--port", "0", "--cells", "1", "--power", "3000 W"]
    process = subprocess.Popen([sys.executable, "-c", CODE, *argv], env=environ)
    try:
        await_true("the node is ready", lambda: read_connection_info(state) is not None)
        with maxwell.connect_sync(state, grant="") as owner:
            yield Node(state, owner)
    finally:
        process.terminate()
        assert process.wait(HANG_S) == 0


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running(tmp_path_factory.mktemp("quotas")) as started:
        yield started


def test_full_grant_refuses_only_itself_and_stays_full_after_a_restart(tmp_path):
    with running(tmp_path) as node:
        full = [node.issue() for _ in range(2)]
        for made in full:
            assert {node.put(made.token, bytes([n]))[0] for n in range(5)} == {201}
    with running(tmp_path) as node:
        for token in (full[0].token, narrow(full[0].token, Terms(energy_uj=1))):
            status, error = node.put(token, b"more")
            assert (status, error["code"]) == (507, "MX2022")
            assert f"grant {full[0].grant.id} stores 5 files totalling 5 bytes" in str(error)
            assert "maximum 5 files and 1 MiB" in str(error)
            assert node.has(token, bytes([0]))
        assert [node.put(token, b"more")[0] for token in (node.issue().token, "")] == [201, 201]


def test_bytes_and_linked_inputs_count(node):
    token = node.issue().token
    assert node.ask(token, "GET", f"uploads/{sha(b'')}?bytes={(1 << 20) + 1}")[0] == 507
    node.put(token, HELLO)
    statuses = [node.run(token, HELLO, inputs={f"/in/{n}": "a.wasm"})[0] for n in range(5)]
    assert statuses == [201] * 4 + [507]


def test_uploads_are_private_and_outlive_another_owners_copy(node):
    alice, bob = node.issue(), node.issue()
    node.put("", HELLO)
    node.put(alice.token, HELLO)
    assert not node.has(bob.token, HELLO)
    status, error = node.run(bob.token, HELLO)
    assert (status, "upload not found" in str(error)) == (400, True)
    node.put(bob.token, HELLO)
    node.owner.revoke_grant(narrow(bob.token, Terms(energy_uj=1)))
    node.owner.revoke_grant(alice.grant.id)
    await_true("its files are deleted", lambda: not node.files_of(alice))
    assert node.put(alice.token, HELLO)[0] == 401
    for token in (bob.token, ""):
        (name,) = node.run(token, HELLO)[1]["processes"]
        assert node.ask(token, "GET", f"processes/{name}/wait")[1]["outcome"] == "finished"


def test_operator_can_pay_for_its_own_upload_with_a_grant(node):
    node.put("", HELLO)
    work = {"process": {"module": "a.wasm"}, "files": {"a.wasm": sha(HELLO)}}
    headers = {"Authorization": f"Bearer {node.issue().token}"}
    with closing(Client(node.state / SOCKET_FILE)) as client:
        assert client.ask("POST", "/v1/processes", work, **headers)[0] == 201


def test_expiry_frees_uploads_and_results(node):
    made, directories = node.issue(expires="3 s"), WorkDirectories(node.state / "workdirs")
    node.put(made.token, b"data")
    other = directories.create(node.issue().grant.id, None)
    directories.create(made.grant.id, None)
    await_true("its files are deleted", lambda: not node.files_of(made))
    assert directories.path(other).exists()


def test_task_lists_count_and_are_freed(node):
    alice, bob = node.issue(), node.issue()
    assert node.batch(alice.token, "first", "x" * 600)[0] == 201
    status, error = node.batch(alice.token, "second", "x" * 600)
    assert (status, error["code"]) == (507, "MX2022")
    assert "has 1 unfinished batches" in str(error)
    assert [node.batch(alice.token, name, "x")[0] for name in ("second", "third")] == [201, 507]
    assert [node.batch(token, "own", "x" * 600)[0] for token in (bob.token, "")] == [201, 201]
    node.owner.revoke_grant(alice.grant.id)
    await_true(
        "its task list is deleted",
        lambda: not node.ask(alice.token, "GET", "processes/first/tasks")[1]["values"],
    )
    assert node.ask(bob.token, "GET", "processes/own/tasks")[1]["values"] == {"task": "x" * 600}


def test_finished_batches_of_a_grant_displace_only_its_own():
    def finished(name, account, task_bytes=0):
        batch = SimpleNamespace(task_bytes=task_bytes, count=0, steps=())
        return SimpleNamespace(name=name, account=account, node=None, batch=batch)

    older = [finished("own", "default", 90), finished("bob", "grant:bb", 10)]
    many = [finished(f"a{n}", f"grant:aa.{n}", 40) for n in range(4)]
    assert evicted_batches(older + many, count_max=3, bytes_max=1_000) == ["a0", "a1"]
    assert evicted_batches(older + many, count_max=9, bytes_max=100) == ["a0", "a1"]
    largest = [finished("old", "default", 1), finished("new", "default", 101)]
    assert evicted_batches(largest, count_max=9, bytes_max=100) == ["old"]
