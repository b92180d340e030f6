"""A worker holds and retries calls that the provider has declined, and no others."""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest

from maxwell.gateway.engine.handle import Gateway
from maxwell.gateway.engine.scheduling import job_calls
from maxwell.gateway.worker.calls import call_demand
from maxwell.gateway.worker.model_servers.call_share import CallShare
from maxwell.records.judge_rules import provider_error
from maxwell.records.model_bill import total
from support.gateway.harness import wait_until
from support.gateway.session import session
from support.program import HANG_S
from support.provider import Limiter, PromptCache, directive

LONG_S = HANG_S
APIS = ["chat", "responses", "messages", "gemini"]


@pytest.fixture(autouse=True)
def short_backoff(monkeypatch):
    monkeypatch.setattr(job_calls, "_BACKOFF_NS", 10_000_000)


def sent(s):
    """Leaves out token counts, and the request that finds the name of the output maximum."""
    calls = (one for one in s.provider.requests if not one.path.endswith("okens"))
    return [one for one in calls if not {"max_tokens", "max_completion_tokens"} <= one.body.keys()]


def bill(s):
    return total(s.run.close())


def is_held(s):
    return s.run.rates.has_calls


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize(
    "api", [APIS[0], *(pytest.param(api, marks=pytest.mark.slow) for api in APIS[1:])]
)
def test_overload_is_retried_without_holding_funds(api, stream):
    with session(wait_max_s=LONG_S) as s, ThreadPoolExecutor() as pool:
        s.provider.traffic.fail("overload")
        reply = pool.submit(s.call, api, maximum=300, stream=stream)
        wait_until(lambda: len(sent(s)) >= 3 and not s.run.gateway.in_flight)
        s.provider.traffic.fail(None)
        assert reply.result().status_code == 200
        billed = bill(s)
    assert (billed.calls, billed.failed, billed.retries) == (1, 0, len(sent(s)) - 1)
    assert (billed.delayed, billed.delayed_by, billed.error) == (1, "overload", "")
    assert billed.cost_microusd == s.invoice.total_microusd > 0
    assert s.records()[-1].retries == billed.retries


@pytest.mark.parametrize("api", ["chat", "messages", "gemini"])
def test_overload_in_the_first_event_is_not_relayed(api):
    with session(wait_max_s=LONG_S, overload=True) as s, ThreadPoolExecutor() as pool:
        reply = pool.submit(s.call, api, maximum=300, stream=True)
        wait_until(lambda: len(s.records()) >= 2)
        s.provider.behavior = type(s.provider.behavior)()
        assert "overloaded" not in reply.result().text
    assert s.billed_microusd == s.invoice.total_microusd > 0


@pytest.mark.parametrize(
    "api", [APIS[0], *(pytest.param(api, marks=pytest.mark.slow) for api in APIS[1:])]
)
def test_rate_limit_is_learned(api):
    style = {"messages": "anthropic", "gemini": "gemini"}.get(api, "openai")
    with session(wait_max_s=LONG_S) as s, ThreadPoolExecutor(6) as pool:
        s.provider.traffic.limiter = Limiter(style, requests=4, window_s=1)
        replies = pool.map(lambda _: s.call(api, maximum=300, stream=True), range(6))
        assert [reply.status_code for reply in replies] == [200] * 6
        assert bill(s).calls == 6


@pytest.mark.parametrize("kind", ["quota", "credit", "spend", "error"])
@pytest.mark.parametrize(
    "api",
    [
        "chat",
        pytest.param("messages", marks=pytest.mark.slow),
        pytest.param("gemini", marks=pytest.mark.slow),
    ],
)
def test_permanent_error_is_passed_on_and_recorded(api, kind):
    with session(wait_max_s=LONG_S) as s:
        assert s.call(api, maximum=300).status_code == 200
        s.provider.traffic.fail(kind)
        status = s.call(api, maximum=300).status_code
        s.provider.traffic.fail(None)
        assert s.call(api, maximum=300).status_code == 200
        billed = bill(s)
    assert (len(sent(s)), billed.failed, billed.delayed) == (3, 1, 0)
    assert status >= 400
    assert re.fullmatch(rf"{status} \w+", billed.error)


@pytest.mark.parametrize(
    "style",
    [
        "openai",
        pytest.param("anthropic", marks=pytest.mark.slow),
        pytest.param("gemini", marks=pytest.mark.slow),
        pytest.param("azure", marks=pytest.mark.slow),
    ],
)
@pytest.mark.parametrize("words", [11_000, 20_000])
def test_request_that_can_never_fit_fails_at_once_and_delays_no_other(style, words):
    api = {"openai": "chat", "anthropic": "messages"}.get(style, style)
    with session(5_000_000, wait_max_s=LONG_S) as s:
        s.provider.traffic.limiter = Limiter(style, tokens=10_000)
        statuses = [s.call(api, text, 300).status_code for text in ("hi", "word" * words, "hi")]
        assert (statuses, bill(s).delayed) == ([200, 429, 200], 0)


@pytest.mark.parametrize("fault", ["drop", "disconnect"])
def test_call_that_may_have_been_billed_is_not_sent_again(fault):
    with session(wait_max_s=LONG_S) as s:
        s.call("chat", maximum=300)
        assert s.call("chat", directive(**{fault: 1}), 300).status_code == 502
        assert "was interrupted" in bill(s).error
    assert len(sent(s)) == 2


def test_unreachable_provider_is_awaited_only_if_it_has_answered():
    with session(wait_max_s=LONG_S) as s, ThreadPoolExecutor() as pool:
        with s.provider.refusing_connections():
            assert s.call("chat", maximum=300).status_code == 502
        assert s.call("chat", maximum=300).status_code == 200
        with s.provider.refusing_connections():
            # A request on a pooled connection may have been billed, and is not sent again.
            wait_until(lambda: not s.provider.has_connections)
            reply = pool.submit(s.call, "chat", maximum=300)
            wait_until(lambda: reply.done() or any(one.is_deferred for one in s.records()))
        assert reply.result().status_code == 200


def test_each_attempt_closes_its_own_meter_of_a_local_server(monkeypatch):
    closed, close, start = [], CallShare.close, Gateway.start

    def start_metered(gateway, environ):
        local = {name: environ[name] for name in ("OLLAMA_HOST", "MAXWELL_TARIFF")}
        return start(gateway, local, [urlsplit(local["OLLAMA_HOST"]).netloc], 10_000)

    monkeypatch.setattr(CallShare, "close", lambda share: closed.append(share) or close(share))
    monkeypatch.setattr(Gateway, "start", start_metered)
    with session(None, wait_max_s=LONG_S) as s, ThreadPoolExecutor() as pool:
        s.provider.traffic.fail("overload")
        reply = pool.submit(s.call, "ollama-v1", maximum=30)
        wait_until(lambda: any(one.is_deferred for one in s.records()))
        with s.provider.refusing_connections():
            assert reply.result().status_code == 502
    assert len(closed) == len(set(closed)) > 0


def test_zero_wait_passes_refusals_through():
    with session(wait_max_s=0) as s:
        s.provider.traffic.limiter = Limiter("openai", requests=1)
        replies = [s.call("chat", maximum=300) for _ in range(4)]
    assert [reply.status_code for reply in replies] == [200, 429, 429, 429]
    assert all("organization org-1" in reply.text for reply in replies[1:])


def limited_to_one_call(tmp_path, **options):
    (tmp_path / "tariff.toml").write_text('"gpt-*" = { requests_per_minute = 1 }')
    return session(tariff=tmp_path / "tariff.toml", **options)


@pytest.mark.parametrize(
    ("wait_max_s", "headers", "text"),
    [
        (0, {}, "--model-wait-max 0 does not allow"),
        (0.1, {}, "all that --model-wait-max allows"),
        (0.5, {"x-stainless-read-timeout": "0.1"}, "all that --model-wait-max allows"),
        (
            LONG_S,
            {"x-server-timeout": "0.1", "user-agent": "google-genai-sdk"},
            "a retry keeps its place",
        ),
    ],
)
def test_call_that_cannot_wait_gets_a_429_that_sdks_retry(tmp_path, wait_max_s, headers, text):
    with limited_to_one_call(tmp_path, wait_max_s=wait_max_s) as s:
        s.http.headers.update(headers)
        first, second = (s.call("chat", maximum=300) for _ in range(2))
        billed = bill(s)
    assert (first.status_code, second.status_code, len(sent(s))) == (200, 429, 1)
    assert 1 <= int(second.headers["retry-after"]) <= 60
    assert "x-should-retry" not in second.headers
    assert text in second.text
    assert "openai's limit on requests for gpt-4o" in billed.error
    assert (billed.calls, billed.refused, billed.delayed) == (1, 0, wait_max_s > 0)


def test_call_whose_client_has_gone_is_never_sent(tmp_path):
    with limited_to_one_call(tmp_path, wait_max_s=LONG_S) as s:
        s.call("chat", maximum=300)
        with closing(HTTPConnection("127.0.0.1", s.run.gateway.port)) as client:
            body = json.dumps({"model": "gpt-4o", "messages": [], "max_tokens": 300})
            client.request("POST", "/openai/v1/chat/completions", body, dict(s.http.headers))
            wait_until(lambda: is_held(s))
        wait_until(lambda: s.records("refused"))
        assert len(sent(s)) == 1
        assert provider_error(s.run.close())


def test_job_that_ends_with_calls_waiting_pays_nothing_for_them(tmp_path):
    with limited_to_one_call(tmp_path, wait_max_s=LONG_S) as s, ThreadPoolExecutor() as pool:
        s.call("chat", maximum=300)
        for _ in range(3):
            pool.submit(s.call, "chat", maximum=300)
        wait_until(lambda: is_held(s))
        billed = bill(s)
    assert billed.cost_microusd == s.invoice.total_microusd
    assert (billed.calls, billed.failed, billed.refused) == (1, 0, 0)
    assert provider_error([billed])
    assert not s.run.rates.jobs


def test_offers_that_are_denied_do_not_use_up_turns(tmp_path):
    (tmp_path / "tariff.toml").write_text('"gpt-4o" = { concurrent_calls = 1 }')
    options = {"tariff": tmp_path / "tariff.toml", "wait_max_s": LONG_S, "latency_ms": 20}
    with session(100_000, **options) as s, ThreadPoolExecutor(5) as pool:
        replies = pool.map(lambda _: s.call("chat", "word" * 1_000), range(5))
        assert [reply.status_code for reply in replies] == [200] * 5
    assert s.provider.traffic.concurrent_max == 1


def test_slots_are_read_from_llama_cpp():
    with session(None, wait_max_s=LONG_S, latency_ms=20) as s, ThreadPoolExecutor(6) as pool:
        s.provider.llama_slots = 2
        s.call("chat")
        replies = pool.map(lambda model: s.call("chat", model=model), ["gpt-4o", "gpt-4.1"] * 3)
        assert [reply.status_code for reply in replies] == [200] * 6
    assert s.provider.traffic.concurrent_max <= 2


def test_power_cap_delays_calls():
    with session(wait_max_s=0.1, power_mw=1) as s:
        first, second = (s.call("chat", maximum=300) for _ in range(2))
    assert (first.status_code, second.status_code) == (200, 429)
    assert "the cap on model power" in second.text


def test_calls_that_wait_for_funds_and_for_a_slot_all_finish(tmp_path):
    (tmp_path / "tariff.toml").write_text('"gpt-4o" = { concurrent_calls = 3 }')
    options = {"tariff": tmp_path / "tariff.toml", "wait_max_s": LONG_S, "latency_ms": 5}
    with session(250_000, **options) as s, ThreadPoolExecutor(12) as pool:
        replies = pool.map(lambda _: s.call("chat", maximum=6_000), range(24))
        assert [reply.status_code for reply in replies] == [200] * 24


def test_added_maximum_is_rationed_while_calls_wait_for_tokens():
    with session(1_000_000, wait_max_s=LONG_S) as s:
        s.provider.traffic.limiter = Limiter("openai", tokens=120_000, window_s=2)
        while not any(one.delayed_by for one in s.records()):
            assert s.call("chat", model="gpt-5").status_code == 200
        s.call("chat", model="gpt-5")
    maxima = [one.body["max_completion_tokens"] for one in sent(s)]
    assert maxima[-1] == call_demand._RATIONED_TOKENS_MIN < maxima[0]


def test_cost_of_a_cache_that_expired_during_a_wait_is_reported(monkeypatch):
    messages = [{"role": "user", "content": "word" * 5_000}]
    with session(5_000_000, wait_max_s=LONG_S) as s, ThreadPoolExecutor() as pool:
        s.provider.traffic.cache = PromptCache()

        def step():
            reply = s.call("chat", maximum=300, messages=messages).json()["choices"][0]["message"]
            messages.extend([reply, {"role": "user", "content": f"go on {len(messages)}"}])

        step(), step()
        s.provider.traffic.fail("overload")
        third = pool.submit(step)
        wait_until(lambda: len(sent(s)) >= 4)
        monkeypatch.setattr(call_demand, "CACHE_S", 0)
        s.provider.traffic.cache = PromptCache()
        s.provider.traffic.fail(None)
        third.result()
        billed = bill(s)
    before = s.invoice.lines[1].input_tokens
    assert billed.recomputed_tokens == before
    assert billed.recomputed_microusd == pytest.approx(before * (2.5 - 1.25), abs=1)
