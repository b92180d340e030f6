"""A holder reaches its own stored objects and no others, on any node, with OpenAI's SDK."""

import json
import lzma
import signal
import sys
import threading
from contextlib import ExitStack, closing

import httpx
import openai
import pytest

import maxwell
from maxwell.cluster.transport.local_nats_server import LocalServer
from maxwell.gateway.shared.object_owners import FOREVER, PAGE_RECORDS, OwnerFile, Record, digest
from maxwell.market.grants.token import Terms, narrow
from maxwell.records.api.models import NewGrant
from maxwell.records.api.state_dir import OWNERS_FILE
from support.conformance.deployment import AMPLE_SUPPLY, Daemon, output_of
from support.guests import REPOSITORY
from support.program import HANG_S, assert_no_traceback, await_true
from support.scripted import ScriptedProvider

ASK = {"model": "gpt-4o-mini", "input": "hi", "max_output_tokens": 50}
RELEASED_FILE = REPOSITORY / "tests/released/db02973/object-owners.db.xz"
"""Gives `resp_old` to alice, and `resp_bobs` to bob."""
COMMAND = f"""
import json, os, urllib.request

def send(path, data=None):
    headers = {{"Authorization": "Bearer " + os.environ["OPENAI_API_KEY"]}}
    url = os.environ["OPENAI_BASE_URL"] + path
    urllib.request.urlopen(urllib.request.Request(url, data, headers)).read()

send("/responses", json.dumps({ASK}).encode())
send("/files", b"x")
send("/responses/resp_operators")
send("/files")
"""


class Site:
    """Nodes that share a provider, which serves any ID to anybody."""

    def __init__(self, stack, root):
        self.stack, self.root = stack, root
        self.provider = stack.enter_context(ScriptedProvider())
        self.provider.reply("/v1/responses/input_tokens", {"input_tokens": 5})
        self.http = stack.enter_context(httpx.Client(trust_env=False, timeout=HANG_S))

    def install_released_file(self, name):
        (self.root / name).mkdir(mode=0o700)
        (self.root / name / OWNERS_FILE).write_bytes(lzma.decompress(RELEASED_FILE.read_bytes()))

    def start(self, *names, nats=None):
        environ = {"OPENAI_API_KEY": "fake-key", "OPENAI_BASE_URL": f"{self.provider.url}/v1"}
        daemons = []
        for name in names:
            join = ("--join", nats.url, "--name", name) if nats else ()
            daemons.append(Daemon(self.root / name, *AMPLE_SUPPLY, *join, environ=environ))
            daemons[-1].start()
            self.stack.callback(daemons[-1].stop)
        for daemon in daemons:
            daemon.await_ready()
            if nats:
                daemon.await_members(*names)
        return daemons

    def client(self, daemon, holder):
        """Returns a client for a sub-grant of a new grant."""
        with maxwell.connect_sync(daemon.state) as node:
            token = node.make_grant(NewGrant(holder=holder, spend_max="5 USD")).token
            env = node.grant_env(narrow(token, Terms(cost_microusd=4_000_000))).variables
        url, key = env["OPENAI_BASE_URL"], env["OPENAI_API_KEY"]
        return openai.OpenAI(base_url=url, api_key=key, http_client=self.http, max_retries=0)

    def create(self, client, name, **more):
        self.provider.reply("/v1/responses", response(name))
        return client.responses.create(**ASK | more)


def response(name):
    output = [{"type": "reasoning", "id": f"rs_{name}", "summary": []}]
    usage = {"input_tokens": 5, "output_tokens": 5}
    return {"id": f"resp_{name}", "model": ASK["model"], "output": output, "usage": usage}


def event(kind, **fields):
    return f"data: {json.dumps({'type': f'response.{kind}', **fields})}\n\n".encode()


def status(client, name):
    try:
        return client.responses.with_raw_response.retrieve(name).status_code
    except openai.APIStatusError as error:
        failure = error.response
    assert (failure.headers.get("x-should-retry") == "false") == (failure.status_code == 400)
    return failure.status_code


def await_record(daemon, name):
    with closing(OwnerFile(daemon.state / OWNERS_FILE)) as file:
        await_true("the node has the record", lambda: file.find([digest(name)]))


@pytest.fixture
def site(tmp_path):
    with ExitStack() as stack:
        yield Site(stack, tmp_path)
    for log in tmp_path.glob("*.log"):
        assert_no_traceback(log.read_text())


@pytest.fixture
def nats(site):
    return site.stack.enter_context(LocalServer(site.root / "nats"))


def test_owners_hold_on_another_node_from_the_first_event_and_after_a_crash(site, nats):
    site.install_released_file("a")
    a, b = site.start("a", "b", nats=nats)
    maker, alice, bob = site.client(a, "alice"), site.client(b, "alice"), site.client(b, "bob")
    assert [status(alice, name) for name in ("resp_old", "resp_bobs", "resp_x")] == [200, 400, 400]
    site.provider.reply("/v1/files", {"id": "file-1"})
    site.provider.reply("/v1/conversations", {"id": "conv_1"})
    file = {"type": "input_file", "file_id": maker.files.create(file=b"x", purpose="user_data").id}
    conversation = maker.conversations.create().id
    await_record(b, "file-old")
    ended = threading.Event()
    site.stack.callback(ended.set)

    def events():
        yield event("created", response={"id": "resp_1", "output": []})
        yield event("output_item.added", item=response(1)["output"][0])
        ended.wait()

    site.provider.reply("/v1/responses", events(), headers={"content-type": "text/event-stream"})
    with maker.responses.create(**ASK, stream=True) as stream:
        name, item = next(stream).response.id, next(stream).item
        assert [status(client, name) for client in (maker, alice, bob)] == [200, 200, 400]
        a.stop(signal.SIGKILL)
    for use in (
        {"input": [item]},
        {"previous_response_id": name},
        {"conversation": conversation},
        {"input": [{"role": "user", "content": [file]}]},
    ):
        assert site.create(alice, 2, **use).id == "resp_2"
        with pytest.raises(openai.BadRequestError, match="another holder"):
            site.create(bob, 3, **use)
    assert status(alice, "resp_x") == 502


@pytest.mark.tier("ci")
def test_a_key_reaches_the_objects_of_its_holders_local_command(site):
    (daemon,) = site.start("a")
    site.provider.reply("/v1/responses", response(1))
    site.provider.reply("/v1/files", {"id": "file-1"})
    with maxwell.connect_sync(daemon.state) as node:
        token = node.make_grant(NewGrant(holder="alice", spend_max="5 USD")).token
    submit = "submit", "--wait", "--node", daemon.state, "--", sys.executable, "-c", COMMAND
    output_of(*submit, environ=daemon.environ | {"MAXWELL_GRANT": token})
    alice, bob = site.client(daemon, "alice"), site.client(daemon, "bob")
    names = "resp_1", "rs_1", "file-1", "resp_operators"
    assert [status(alice, name) for name in names] == [200, 200, 200, 400]
    assert [status(bob, name) for name in names] == [400] * 4


@pytest.mark.tier("ci")
def test_a_backup_carries_new_and_released_records(site):
    site.install_released_file("old")
    (old,) = site.start("old")
    site.create(site.client(old, "alice"), 1)
    old.request("backup", site.root / "backup")
    output_of("restore", site.root / "backup", "--node", site.root / "new")
    (new,) = site.start("new")
    alice, bob = site.client(new, "alice"), site.client(new, "bob")
    names = "resp_1", "resp_old", "resp_bobs", "resp_x"
    assert [status(alice, name) for name in names] == [200, 200, 400, 400]
    assert [status(bob, name) for name in names] == [400, 400, 200, 400]


@pytest.mark.timeout(300)
def test_a_cut_off_node_serves_known_objects_and_its_peers_catch_up(site, nats):
    a, b = site.start("a", "b", nats=nats)
    alice = site.client(a, "alice")
    history = site.create(site.client(b, "alice"), 1).output + site.create(alice, 2).output
    nats.kill()
    history.append({"id": "msg_invented", "role": "user", "content": "hi"})
    history += site.create(alice, 3, input=history).output
    assert site.create(alice, 4, input=history).id == "resp_4"
    assert status(alice, "resp_x") == 502
    nats.start()
    await_record(b, "resp_4")
    b.stop()
    for path in b.state.glob(f"{OWNERS_FILE}*"):
        path.unlink()
    names = [f"file-{number}" for number in range(3 * PAGE_RECORDS)]
    with closing(OwnerFile(a.state / OWNERS_FILE)) as file:
        file.add([Record(digest(name), 1, FOREVER) for name in names], 0)
    b.start()
    for name in ("resp_1", names[PAGE_RECORDS], names[-1]):
        await_record(b, name)
