"""Tests the limits on a key's holder, also after a restart or while its node is cut off."""

import signal
import sys
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

import maxwell
from maxwell.engine.drivers.model_calls.billing import AWAITING_CLUSTER
from maxwell.market.grants.token import Terms, narrow
from maxwell.node.services.model_keys import OPEN_KEYS_MAX
from maxwell.records.api.models import NewGrant
from support.cluster.nodes import LocalServer, cluster
from support.node.key_node import Node, chat, target
from support.program import HANG_S, await_true, environment
from support.provider import serving

pytestmark = [pytest.mark.native, pytest.mark.slow]


@pytest.fixture(scope="module")
def provider():
    with serving() as server:
        yield server


@pytest.fixture(scope="module")
def node(tmp_path_factory, provider):
    state = tmp_path_factory.mktemp("keys") / "node"
    node = Node(state, "--cells", 1, "--port", 0, environ=environment(provider.environ("openai")))
    node.up()
    yield node
    assert node.down() == 0


@pytest.fixture
def send():
    def send(env, body=None, path="/chat/completions", name=""):
        headers = target(env)["headers"] | {"x-maxwell-conversation": name}
        url, method = env.variables["OPENAI_BASE_URL"] + path, "GET" if body is None else "POST"
        return client.request(method, url, headers=headers, json=body)

    with httpx.Client(timeout=HANG_S, trust_env=False) as client:
        yield send


def test_stored_objects_are_private_to_their_holder(node, send, provider):
    ann, renewed, bob, eve = (
        node.owner.grant_env(node.grant(holder=name)) for name in ["ann"] * 2 + ["anybody"] * 2
    )
    ask = {"model": "gpt-4o-mini", "input": "hi"}
    reply = send(ann, ask, "/responses").json()
    send(bob, ask | {"stream": True}, "/responses")
    streamed = f"resp_{provider.requests[-1].number}"
    conversation = send(ann, {}, "/conversations").json()["id"]
    node.down(signal.SIGKILL)
    node.up()
    item = {"type": "item_reference", "id": reply["output"][0]["id"]}
    for owner, body, path in [
        (bob, None, f"/responses/{streamed}"),
        (ann, None, f"/conversations/{conversation}/items"),
        (ann, {"items": [item]}, "/conversations"),
        (ann, ask | {"input": [item]}, "/responses"),
        (ann, ask | {"conversation": conversation}, "/responses"),
        (renewed, ask | {"previous_response_id": reply["id"]}, "/responses"),
    ]:
        count = len(provider.requests)
        assert "another holder" in send(eve, body, path).text
        assert len(provider.requests) == count
        send(owner, body, path)
        assert len(provider.requests) > count


def test_a_named_conversation_keeps_its_total(node, send, provider):
    env = node.owner.grant_env(node.grant(), conversation_spend_max="0.003 USD")
    before = provider.invoice.total_microusd
    for end in ("kill", "crash", ""):
        assert any(send(env, chat(), name="a").status_code == 400 for _ in range(99))
        assert 0 < provider.invoice.total_microusd - before <= 3_000
        if end == "kill":
            node.owner.process(env.name).kill()
            await_true("it has ended", lambda: node.status(env).cause)
        elif end:
            node.down(signal.SIGKILL)
            node.up()
    assert send(env, chat(), name="b").status_code == 200


def test_a_job_keeps_the_total_when_its_node_restarts(node, provider, tmp_path):
    code = f"""
import httpx, os, signal
url = os.environ["OPENAI_BASE_URL"] + "/chat/completions"
headers = {{"api-key": os.environ["OPENAI_API_KEY"], "x-maxwell-conversation": "a"}}
while httpx.post(url, headers=headers, json={chat()}, timeout=None).is_success:
    pass
os.mkdir({str(done := tmp_path / "done")!r})
signal.pause()
"""
    before, command = provider.invoice.total_microusd, [sys.executable, "-c", code]
    job = node.owner.submit(
        command,
        conversation_spend_max="0.003 USD",
        restart="always",
        env=provider.environ("openai"),
    )
    for number in (signal.SIGKILL, signal.SIGTERM, None):
        await_true("it is refused", done.exists)
        assert 0 < provider.invoice.total_microusd - before <= 3_000
        done.rmdir()
        if number:
            node.down(number)
            node.up()
    node.owner.process(job.name).kill()


def test_a_loop_is_refused(node, send):
    env, body, replies = node.owner.grant_env(node.grant(), on_loop="refuse"), chat(), []
    while len(replies) < 20 and (response := send(env, body)).is_success:
        replies.append(response.json()["choices"][0]["message"])
        body["messages"] += [replies[-1], {"role": "user", "content": "again"}]
    assert "--on-loop refuse" in response.text
    assert send(env, chat("another")).status_code == 200


def test_a_further_key_closes_an_idle_one(node, send):
    token = node.grant()
    tokens = (narrow(token, Terms(cost_microusd=10**6)) for _ in range(OPEN_KEYS_MAX + 1))
    envs = list(map(node.owner.grant_env, tokens))
    for env in (*envs, envs[0]):
        await_true("it is served", lambda env=env: send(env, chat()).is_success)
    with maxwell.connect_sync(node.state, grant=token) as holder:
        await_true("one has closed", lambda: len(holder.processes()) == OPEN_KEYS_MAX)
    await_true("its bill continues", lambda: node.status(envs[0]).models[0].calls == 2)


def test_a_node_that_is_cut_off_keeps_to_its_share(tmp_path, send, provider):
    def send_until_refused(env):
        while (response := send(env, chat())).is_success:
            pass
        return response

    prefix = ("env", *(f"{name}={value}" for name, value in provider.environ("openai").items()))
    with (
        LocalServer(tmp_path / "nats") as nats,
        cluster(tmp_path, "a", "b", url=nats.url, inside={"a": prefix}) as (a, _),
    ):
        token = a.client.make_grant(NewGrant(spend_max="0.02 USD")).token
        first = a.client.grant_env(narrow(token, Terms(cost_microusd=20_000)))
        before = provider.invoice.total_microusd
        assert send(first, chat()).is_success
        call_microusd = provider.invoice.total_microusd - before
        a.client.make_grant(NewGrant(spend_max="1 USD"))  # Waits for the ledger's replica.
        nats.kill()
        await_true("it is cut off", lambda: not a.has_lease())
        with ThreadPoolExecutor(1) as pool:
            # The call that exceeds the share waits, and the last one exceeds the grant.
            refusal = pool.submit(send_until_refused, first)
            await_true(
                "a call waits",
                lambda: AWAITING_CLUSTER in str(a.client.processes()),
            )
            assert provider.invoice.total_microusd - before <= 10_000 + call_microusd
            nats.start()
            response = refusal.result()
        if response.status_code == 502:  # Rejoining can take longer than a key's call waits.
            assert "out of contact with its cluster" in response.text
            await_true("it has rejoined", a.has_lease)
            response = send_until_refused(first)
        assert response.status_code == 402, response.text
        assert 10_000 + call_microusd < provider.invoice.total_microusd - before <= 20_000
