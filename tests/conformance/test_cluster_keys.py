"""OpenAI's SDK sends the calls of one key to each of three nodes in turn."""

import json
import secrets
import signal
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest

import maxwell
from maxwell.client import requests
from maxwell.errors import GrantError
from maxwell.market.grants.token import Terms, narrow
from maxwell.records.api.models import NewGrant
from maxwell.records.model_bill import total
from maxwell.units import format_cost
from support.cluster.mixed_nodes import needs
from support.cluster.old_release import PREVIOUS, RDB02973
from support.conformance.deployment import AMPLE_SUPPLY, Daemon, output_of
from support.conformance.key_site import running_site
from support.program import HANG_S, await_true
from support.provider import ANSWER, openai_api, serving

CALL_MICROUSD = 10_000
"""The price of a reply. A prompt adds a little."""
LIMIT_MICROUSD = 100_000


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with running_site(tmp_path_factory.mktemp("keys")) as running:
        yield running


def named(conversation):
    return {"extra_headers": {"X-Maxwell-Conversation": conversation}}


@pytest.mark.tier("ci")
def test_every_node_issues_and_serves_a_key(site):
    token, before = site.grant(), site.invoice
    for issuer in "abc":
        assert site.answers(site.key(token, issuer), stream=issuer == "b") == {ANSWER}
    with site.client("c", grant=token) as holder:
        process = holder.process(site.env(token, "c").name)

        def is_listed():
            costs = [call.cost_microusd for call in process.calls()]
            return len(costs) == 9 and abs(sum(costs) - (site.invoice - before)) <= 9

        await_true("the calls agree with the invoice", is_listed)


def test_a_proxy_is_told_not_to_buffer_a_reply(site):
    headers = {"authorization": f"Bearer {site.key(site.grant())}"}
    body = {"model": "gpt-4o", "messages": [{"role": "user", "content": "hi"}], "stream": True}
    url = f"{site.urls['b']}/chat/completions"
    reply = httpx.post(url, headers=headers, json=body, timeout=HANG_S, trust_env=False)
    assert (reply.status_code, reply.headers["x-accel-buffering"]) == (200, "no")


def test_a_key_at_the_wrong_path_is_pointed_to_the_gateway(site):
    key = site.key(site.grant())
    with site.client("b", grant=key) as node, pytest.raises(GrantError) as raised:
        node.grants()
    assert "/gateway/openai/v1" in raised.value.hint


def test_large_bodies_arrive_whole(site, monkeypatch):
    monkeypatch.setattr(openai_api, "ANSWER", answer := secrets.token_hex(600_000))
    is_whole = site.ask("b", site.key(site.grant()), "word " * 60_000) == answer
    assert is_whole


@pytest.mark.parametrize("limit", ["grant", "sub-grant", "named", "unnamed"])
def test_a_limit_is_used_once_and_nearly_whole(site, limit):
    token, before = site.grant("0.1 USD" if limit == "grant" else "5 USD"), site.invoice
    if limit == "sub-grant":
        token = narrow(token, Terms(cost_microusd=LIMIT_MICROUSD))
    conversation = {"named": named("one"), "unnamed": {"history": []}}.get(limit, {})
    key = site.key(token, "b", conversation_spend_max="0.1 USD" if conversation else None)
    site.spend(key, **conversation)
    assert LIMIT_MICROUSD - 2 * CALL_MICROUSD < site.invoice - before <= LIMIT_MICROUSD


def test_parallel_callers_share_a_limit(site):
    key, before = site.key(site.grant("0.4 USD"), "c"), site.invoice
    with ThreadPoolExecutor(24) as pool:
        list(pool.map(lambda names: site.spend(key, names), ["abc", "bca", "cab"] * 8))
    assert 400_000 - 2 * CALL_MICROUSD < site.invoice - before <= 400_000


def test_revoking_a_parent_ends_a_key_everywhere(site):
    token = site.grant()
    key = site.key(narrow(token, Terms(cost_microusd=LIMIT_MICROUSD)), "b")
    assert site.answers(key) == {ANSWER}
    assert site.answers(key[:-5]) == {401}
    with site.client("c") as node:
        assert not node.revoke_grant(token).unreached
    assert site.answers(key) == {401}


@pytest.mark.parametrize("rotated", ["a", "b"], ids=["holder", "issuer"])
def test_replacing_a_token_ends_a_key_everywhere(site, rotated):
    token = site.grant()
    key = site.key(token, "b")
    (site.nodes[rotated].state / "token").write_text(secrets.token_hex(16))
    assert site.ask(rotated, key) == 401
    assert site.answers(site.key(token, "b")) == {ANSWER}
    assert site.answers(key) == {401}


@pytest.mark.timeout(400)
def test_keys_and_conversations_outlive_a_takeover_and_a_return(tmp_path):
    with running_site(tmp_path) as site:
        token = site.grant()
        key = site.key(token, conversation_spend_max="0.1 USD")
        conversations = [named("one"), {"history": []}]
        for conversation in conversations:
            assert site.answers(key, **conversation) == {ANSWER}
        site.assert_billed_as_invoiced()
        unused = site.grant()  # This also replicates the last settlement.
        site.nodes["a"].stop(signal.SIGKILL)
        failed = site.nodes["c"].cli("grant", "revoke", unused, "--json")
        assert failed.code == 1
        assert json.loads(failed.out)["unreached"] == [
            {"node": "a", "spendable_microusd": 5_000_000, "spendable_uj": None}
        ]
        for conversation in conversations:
            assert site.answers(key, "cbc", **conversation) == {ANSWER}
        revoked = site.nodes["c"].cli("grant", "revoke", unused, "--json")
        assert "node a was not reached" in revoked.err
        assert [one["node"] for one in json.loads(revoked.out)["unreached"]] == ["a"]
        later_key = site.key(site.grant(via="b", account="default@a"), "c")
        before = site.invoice
        with site.held_call("c", later_key):
            site.bring_back("a")
        assert site.answers(later_key, "cba") == {ANSWER}
        other_microusd = site.invoice - before
        for conversation in conversations:
            site.spend(key, **conversation)
        each_microusd = (site.invoice - other_microusd) / 2
        assert LIMIT_MICROUSD - 2 * CALL_MICROUSD < each_microusd <= LIMIT_MICROUSD
        site.assert_billed_as_invoiced()
        name = site.env(token, "a", conversation_spend_max="0.1 USD").name
        with site.client("c", grant=token) as holder:
            costs = [call.cost_microusd for call in holder.process(name).calls()]
            [listed] = holder.ask(requests.processes())
            for status in (listed, holder.ask(requests.process(name))):
                assert total(status.models).cost_microusd == sum(costs)
            assert format_cost(sum(costs)) in holder.ask(requests.why(name))
        assert sum(costs) == pytest.approx(2 * each_microusd, abs=len(costs))
        groups = site.nodes["c"].request("calls", name, "--by", "conversation", "--json")
        assert sum(json.loads(line)["cost_microusd"] for line in groups.splitlines()) == sum(costs)
    output_of("audit", site.nodes["a"].state)


@pytest.mark.timeout(400)
def test_a_conversation_keeps_its_limit_if_its_last_settlement_is_lost(tmp_path):
    with running_site(tmp_path) as site:
        key, history = site.key(site.grant(), conversation_spend_max="0.1 USD"), []
        assert site.answers(key, history=history) == {ANSWER}
        site.nodes["a"].stop(signal.SIGKILL)
        site.spend(key, "bc", history=history)
        assert LIMIT_MICROUSD / 2 < site.invoice <= LIMIT_MICROUSD


@pytest.mark.timeout(400)
def test_both_ends_of_a_call_deliver_it_when_they_stop(tmp_path):
    with running_site(tmp_path) as site:
        key = site.key(site.grant())
        for stopped, called in ("bb", "ac"):
            node = site.nodes[stopped]
            with site.held_call(called, key):
                node.process.terminate()
                await_true("it waits", lambda node=node: "Ctrl-C skips" in node.log.read_text())
                assert site.ask(stopped, key) == 502
            assert node.process.wait(HANG_S) == 0


@needs(RDB02973)
def test_a_key_of_0_4_0_works_at_every_node(tmp_path):
    with serving() as provider:
        environ = provider.environ("openai") | {"MAXWELL_DATA_DIR": str(tmp_path / "a-data")}
        old = Daemon(tmp_path / "a", *AMPLE_SUPPLY, environ=environ | RDB02973.environ)
        old.start()
        try:
            old.await_ready()
            with maxwell.connect_sync(old.state) as node:
                env = node.grant_env(node.make_grant(NewGrant(spend_max="1 USD")).token)
        finally:
            old.stop()
    with running_site(tmp_path) as site:
        assert site.answers(env.variables["OPENAI_API_KEY"]) == {ANSWER}


@pytest.mark.timeout(400)
def test_many_paid_streams_outlive_a_restart_of_nats(tmp_path):
    with running_site(tmp_path) as site:
        with site.held_call("b", site.key(site.grant("50 USD")), copies=200):
            site.nats.kill()
            site.provider.release.set()
            site.nats.start()
        site.assert_billed_as_invoiced()


@pytest.mark.timeout(400)
@needs(PREVIOUS)
def test_keys_work_beside_a_node_of_the_last_release(tmp_path):
    with running_site(tmp_path, old="b") as site:
        old_token = site.grant(via="b")
        old_key, key = site.key(old_token, "b"), site.key(site.grant())
        assert site.answers(key) | site.answers(old_key) == {ANSWER}
        assert site.nodes["c"].request("ps").count("key-") == 2
        with site.client("c") as node:
            assert not node.revoke_grant(old_token).unreached
        assert site.answers(old_key) == {401}


@pytest.mark.timeout(400)
def test_the_return_of_a_grant_waits_for_the_end_of_a_billed_stream(tmp_path):
    with running_site(tmp_path) as site, ThreadPoolExecutor() as pool:
        key = site.key(site.grant())
        site.nodes["a"].stop()
        await_true("it is removed", lambda: site.nodes["b"].cli("node", "rm", "a").code == 0)
        # The last event follows the usage after about two seconds.
        call = pool.submit(site.ask, "c", key, "[[stream_ms=40000]]", stream=True)
        await_true("it is sent", lambda: site.provider.requests)
        site.bring_back("a")
        assert call.result() == ANSWER
        assert site.answers(key) == {ANSWER}
