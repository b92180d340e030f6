"""A grant's key makes model calls through a real node, without a job."""

from __future__ import annotations

import asyncio
import json
import signal
import socket
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace

import aiohttp
import httpx
import pytest

import maxwell
from maxwell.client.grant_env import fetch_env
from maxwell.errors import ConfigError, GrantError
from maxwell.market.grants.token import Terms, narrow
from maxwell.records.api.models import GrantEnv
from maxwell.records.api.node_address import Address
from maxwell.util.descriptor_limit import raise_descriptor_limit
from support.node.key_node import LIMITED, Node, chat, http, node, provider, target
from support.program import CODE, HANG_S, await_true, environment
from support.scripted.constant_usage import OPENAI_KEY

__all__ = ["http", "node", "provider"]

pytestmark = [pytest.mark.native, pytest.mark.slow]

CALL_MICROUSD = 450


@contextmanager
def held_call(provider, http, env, **more):
    count = len(provider.seen)
    provider.released.clear()
    with ThreadPoolExecutor() as pool:
        call = pool.submit(http.post, **target(env), json=chat("hold", **more))
        try:
            await_true("the provider has the call", lambda: len(provider.seen) > count)
            yield call
        finally:
            provider.released.set()


@pytest.mark.parametrize("terms", [{}, {"energy": "100 kJ"}])
def test_every_way_to_send_a_key_is_billed(node, http, provider, terms):
    token = node.grant(**terms)
    env = node.owner.grant_env(token)
    key, url = env.variables["OPENAI_API_KEY"], target(env)["url"]
    ways = [{"headers": {name: key}} for name in ("x-api-key", "api-key", "x-goog-api-key")]
    for way in (*ways, {"headers": target(env)["headers"]}, {"params": {"key": key}}):
        response = http.post(url, json=chat(), **way)
        assert response.status_code == 200, response.text
        assert "sk-grant" not in repr(provider.seen[-1])
    with maxwell.connect_sync(node.state, grant=token) as holder:
        await_true("it is billed", lambda: holder.grants()[0].spent_microusd == 5 * CALL_MICROUSD)
        assert [(p.name, p.rent_credits) for p in holder.processes()] == [(env.name, 0)]
        assert holder.grant_env(token) == env
        assert "gpt-4o-mini" in holder.process(env.name).why()
        with pytest.raises(ConfigError, match="is a grant's key"):
            holder.process(env.name).pause()


def test_the_tls_port_streams_and_opens_nothing_else(node, http, provider):
    token = node.grant()
    bearer = {"authorization": f"Bearer {token}"}
    reply = http.post(f"{node.url}/v1/grants/env", json={"grant": token}, headers=bearer)
    assert OPENAI_KEY not in reply.text
    env = maxwell.records.api.models.GrantEnv(**reply.json())
    assert target(env)["url"].startswith(node.url)
    with http.stream("POST", **target(env), json=chat("step", stream=True)) as response:
        lines = response.iter_lines()
        provider.steps.release(2)
        assert any(line.startswith("data:") for line in lines)
        provider.steps.release(20)
        assert "data: [DONE]" in list(lines)
    headers = target(env)["headers"]
    assert http.post(**target(env), json=chat("ab " * 1_000_000)).status_code == 200
    assert http.get(f"{node.url}/v1/processes", headers=headers).status_code in {401, 403}
    assert http.get(f"{node.url}/gateway/openai/v1/files", headers=headers).status_code == 404
    assert http.post(f"{node.url}/gateway/parts", headers=headers).status_code == 400
    for key in (token, "sk-grant-a", env.variables["OPENAI_API_KEY"][:-4]):
        assert http.post(target(env)["url"], headers={"api-key": key}).status_code == 401


def test_what_cannot_work_is_rejected(node):
    with pytest.raises(GrantError, match="no dollar limit"):
        node.owner.grant_env(narrow(node.grant(None, energy="1 J"), Terms(cost_microusd=9_000)))
    with pytest.raises(GrantError):
        node.owner.grant_env(node.grant(modules=["sha256:" + "0" * 64]))
    with pytest.raises(ConfigError, match="on_loop: 'pause'"):
        node.owner.grant_env(node.grant(), on_loop="pause")


def test_a_narrowed_token_keeps_its_limit(node, http):
    token = node.grant()
    env = node.owner.grant_env(narrow(token, Terms(cost_microusd=2_000)))
    statuses = [http.post(**target(env), json=chat()).status_code for _ in range(7)]
    assert (statuses[0], statuses[-1]) == (200, 402)
    assert http.post(**target(node.owner.grant_env(token)), json=chat()).status_code == 200


def test_a_key_carries_a_limit_for_each_conversation(node, http):
    env = node.owner.grant_env(node.grant(), conversation_spend_max="0.002 USD", on_loop="refuse")
    body, statuses = chat(), []
    for turn in range(7):
        statuses.append((response := http.post(**target(env), json=body)).status_code)
        if response.is_success:
            reply = response.json()["choices"][0]["message"]
            body["messages"] += [reply, {"role": "user", "content": f"part {turn}"}]
    assert (statuses[0], statuses[-1]) == (200, 400)
    assert "0.002 USD" in response.text
    assert http.post(**target(env), json=chat("another")).status_code == 200


def test_revocation_ends_open_calls_and_connections(node, http, provider):
    env = node.owner.grant_env(token := node.grant())
    with held_call(provider, http, env) as call:
        node.owner.revoke_grant(token)
        assert call.result().json()["error"]["code"] == "invalid_api_key"
    url = env.variables["ANTHROPIC_BASE_URL"] + "/v1/messages"
    error = http.post(url, headers=target(env)["headers"], json={}).json()["error"]
    assert error["type"] == "authentication_error"
    assert "revoked" in error["message"]
    await_true("the key has ended", lambda: node.status(env).cause == "grant_ended")
    assert node.status(env).models[0].cost_microusd == CALL_MICROUSD
    assert "not in use: its grant was revoked" in node.owner.process(env.name).why()


def test_key_without_open_calls_finishes_with_its_grant(node, http):
    env = node.owner.grant_env(token := node.grant())
    assert http.post(**target(env), json=chat("hello")).status_code == 200
    await_true("the call is billed", lambda: node.status(env).models)
    node.owner.revoke_grant(token)
    await_true("the key has ended", lambda: node.status(env).cause)
    assert node.status(env).cause == "exited"
    assert "not in use: its grant has ended" in node.owner.process(env.name).why()


def test_a_waiting_call_gets_signs_of_life_and_ends_with_its_client(node, http, provider):
    env = node.owner.grant_env(node.grant())
    url, body = httpx.URL(target(env)["url"]), json.dumps(chat(model=LIMITED))
    request = (
        f"POST {url.path} HTTP/1.1\r\nhost: x\r\napi-key: {env.variables['OPENAI_API_KEY']}\r\n"
        f"x-stainless-read-timeout: 2\r\ncontent-length: {len(body)}\r\n\r\n{body}"
    )
    with held_call(provider, http, env, model=LIMITED):
        with socket.create_connection((url.host, url.port), HANG_S) as client:
            client.sendall(request.encode())
            assert client.recv(100).startswith(b"HTTP/1.1 102")
            assert node.status(env).call_wait
        await_true("the call is withdrawn", lambda: not node.status(env).call_wait)


def test_a_slow_flex_call_gets_the_sign_that_its_client_skips(node, provider):
    env = node.owner.grant_env(node.grant(), discount="flex")
    url, body = httpx.URL(target(env)["url"]), json.dumps(chat("hold", model="gpt-5"))
    request = (
        f"POST {url.path} HTTP/1.1\r\nhost: x\r\napi-key: {env.variables['OPENAI_API_KEY']}\r\n"
        "user-agent: Python-urllib\r\nx-server-timeout: 1\r\n"
        f"connection: close\r\ncontent-length: {len(body)}\r\n\r\n"
    )
    provider.released.clear()
    with socket.create_connection((url.host, url.port), HANG_S) as client:
        client.sendall((request + body).encode())
        with client.makefile("rb") as reply:
            assert reply.readline() == b"HTTP/1.1 100 Continue\r\n"
            provider.released.set()
            assert b"HTTP/1.1 200" in reply.read()


def test_the_key_its_bill_and_its_calls_survive_restarts(node, http, provider):
    env = node.owner.grant_env(token := node.grant())
    assert http.post(**target(env), json=chat()).status_code == 200
    unused = node.owner.grant_env(node.grant())
    http.get(unused.variables["OPENAI_BASE_URL"] + "/models", headers=target(unused)["headers"])
    with held_call(provider, http, env):
        node.down(signal.SIGKILL)
    node.up()
    with held_call(provider, http, env) as call:
        assert len(node.owner.processes()) == 1
        node.process.terminate()
    assert call.result().status_code == 200
    assert node.process.wait(HANG_S) == node.down() == 0
    node.up()
    assert http.post(**target(env), json=chat()).status_code == 200
    await_true("it is billed", lambda: node.status(env).models[0].calls == 4)
    with maxwell.connect_sync(node.state, grant=token) as holder:
        costs = [call.cost_microusd for call in holder.process(env.name).calls()]
        assert len(costs) == 4
        spent = holder.grants()[0].spent_microusd
        assert sum(costs) == spent == node.status(env).models[0].cost_microusd


def test_an_idle_or_expired_key_leaves_the_node(tmp_path, http, provider):
    node = Node(tmp_path / "node", "--port", 0, environ=environment(provider.environ))
    patch = "import maxwell.engine.drivers.model_calls.key_driver as d; d.IDLE_NS = 8 * 10**9\n"
    node._program = [sys.executable, "-c", patch + CODE]
    node.up()
    try:
        env, brief = (node.owner.grant_env(node.grant(expires=text)) for text in ("1 h", "8 s"))
        for calls in (1, 2):
            assert http.post(**target(env), json=chat()).status_code == 200
            await_true("it has closed", lambda: not node.owner.processes())
            assert (node.status(env).models[0].calls, node.status(env).paid_credits) == (calls, 0)
        assert "expired" in http.post(**target(brief), json=chat()).json()["error"]["message"]
        node.down()
        node._environ |= env.variables
        node.up()
        assert "one of its own keys" in http.post(**target(env), json=chat()).text
    finally:
        node.down()


def concurrently(work, envs):
    async def run():
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
            await asyncio.gather(*(work(session, env) for env in envs))

    raise_descriptor_limit()
    asyncio.run(run())


def test_a_thousand_concurrent_calls(node, provider):
    async def call(session, env):
        async with session.post(**target(env), json=chat("hold")) as response:
            assert response.status == 200, await response.text()

    env, count = node.owner.grant_env(node.grant("50 USD")), len(provider.seen)
    provider.released.clear()
    with ThreadPoolExecutor() as pool:
        calls = pool.submit(concurrently, call, [env] * 1_000)
        await_true("all are sent", lambda: len(provider.seen) == count + 1_000 or calls.done())
        provider.released.set()
        calls.result()
    total = 1_000 * CALL_MICROUSD
    await_true("all are billed", lambda: node.status(env).models[0].cost_microusd == total)


def test_grants_share_a_rate_limit_equally(node):
    async def call(session, env):
        while served.total() < 600:
            async with session.post(**target(env), json=chat("slow", model=LIMITED)) as response:
                assert response.status == 200
            served[env is single] += served.total() < 600

    served, token, single = Counter(), node.grant(), node.owner.grant_env(node.grant())
    many = [node.owner.grant_env(narrow(token, Terms(cost_microusd=10**6))) for _ in range(4)]
    concurrently(call, [single] * 4 + many * 6)
    assert 255 <= served[True] <= 345


def test_urls_name_the_host_that_the_client_called_although_a_proxy_renames_it(tmp_path):
    reply = GrantEnv(variables={"OPENAI_BASE_URL": "https://upstream/gateway/openai/v1"}, name="k")
    address = Address(host="balancer", port=8443, is_remote=True)
    holder = SimpleNamespace(address=address, grant_env=lambda _grant: reply)
    found = fetch_env(holder, {}, pytest.fail, tmp_path / "bundle").variables
    assert found == {"OPENAI_BASE_URL": "https://balancer:8443/gateway/openai/v1"}
