"""`--discount flex` buys the cheaper tier, falls back, and is billed as invoiced."""

import json
import urllib.request

import openai
import pytest

from maxwell.gateway.worker.calls import flex_discount, flex_policy, waiting_client
from maxwell.gateway.worker.calls.flex_discount import lacks_capacity
from maxwell.gateway.worker.calls.request_changes import Needs, encode_request
from maxwell.gateway.worker.parsing.model_request import parse_request
from maxwell.gateway.worker.protocols.bedrock import Converse
from maxwell.gateway.worker.providers.rate_limit_signals import read_error
from support.gateway.flex_calls import flex_session, raw_call, saved
from support.gateway.harness import wait_until
from support.gateway.session import session
from support.provider import ANSWER, PromptCache, directive, faults, gemini_api, openai_api
from support.provider.request import ApiError

MODELS = {"chat": "gpt-5", "responses": "gpt-5", "gemini": "gemini-2.5-flash"}


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(flex_policy, "_FIRST_PAUSE_S", 0.001)


def sent_tiers(s):
    return [request.body.get("service_tier") for request in s.provider.requests]


def fail_flex(monkeypatch, fail):
    def chat(request):
        return fail(request) if "service_tier" in request.body else openai_api.chat(request)

    monkeypatch.setitem(openai_api.ROUTES, "/chat/completions", chat)


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("api", MODELS)
def test_refused_call_tries_again_at_half_price(api, stream):
    with flex_session() as s:
        s.provider.traffic.flex.refuses_next = 4
        assert "four." in s.call(api, model=MODELS[api], stream=stream).text
        assert not s.run.rates.statuses(0)
    assert [call.tier for call in s.provider.traffic.log] == ["flex"] * 5
    assert saved(s) == pytest.approx(s.billed_microusd, abs=1)
    assert (s.records()[-1].retries, s.records()[-1].delayed_by) == (4, "flex")


def test_chosen_tiers_and_models_without_flex_are_left_alone():
    with flex_session() as s:
        for tier in ("default", "priority", "flex"):
            s.call("chat", model="gpt-5", service_tier=tier)
        s.call("gemini", service_tier="standard")
        s.call("chat", model="gpt-4.1")
        s.call("messages", maximum=100)
        s.call("embeddings")
    assert sent_tiers(s) == ["default", "priority", "flex", "standard", None, None, None]
    assert not any(record.changes or record.flex_saved_microusd for record in s.records())


def test_fallback_is_reserved_and_its_lost_cache_is_a_loss():
    def converse(s):
        s.provider.traffic.cache = PromptCache()
        messages = [{"role": "user", "content": "word " * 8_000}]
        for step in range(4):
            s.provider.traffic.flex.refused_percent = 100 * (step >= 2)
            assert s.call("chat", model="gpt-5", messages=messages).status_code == 200
            messages.append({"role": "assistant", "content": ANSWER})
            messages.append({"role": "user", "content": f"Step {step}"})

    with session(5_000_000) as plain:
        converse(plain)
    with flex_session(urgency_millis=1_000) as s:
        converse(s)
    assert sent_tiers(s)[:4] == ["flex", "flex", "flex", None]
    assert len(s.records("reserved")) == len(s.provider.requests)
    assert saved(s) == plain.billed_microusd - s.billed_microusd < 0


@pytest.mark.parametrize("api", MODELS)
def test_limit_holds_if_the_provider_ignores_the_tier(api):
    with flex_session(50_000, ignore_tier=True, output_tokens=60_000) as s:
        assert s.call(api, model=MODELS[api]).status_code == 200
    assert 45_000 < s.billed_microusd <= 50_000
    assert saved(s) == 0


def test_flex_reply_is_not_taken_for_the_accounts_default():
    with flex_session(50_000, urgency_millis=1_000) as s:
        s.call("chat", model="gpt-5")
        s.provider.traffic.flex.refused_percent = 100
        assert s.call("chat", directive(output_tokens=60_000), model="gpt-5").status_code == 200
    assert sent_tiers(s) == ["flex", "flex", "default"]


@pytest.mark.parametrize(("status", "text"), [(400, "Bad service_tier"), (403, "No"), (422, "No")])
def test_provider_that_rejects_the_tier_gets_the_original(monkeypatch, status, text):
    def reject(_):
        raise ApiError(status, text)

    fail_flex(monkeypatch, reject)
    with flex_session() as s:
        assert [s.call("chat", model="gpt-5").status_code for _ in range(2)] == [200, 200]
    assert sent_tiers(s) == ["flex", None, None]
    assert not any(record.changes for record in s.records())


def test_programs_own_error_does_not_end_the_discount():
    with flex_session() as s:
        assert s.call("chat", directive(status=400), model="gpt-5").status_code == 400
        s.call("chat", model="gpt-5")
    assert sent_tiers(s) == ["flex", None, "flex"]


def test_refusal_within_a_stream_is_hidden(monkeypatch):
    fail_flex(monkeypatch, lambda request: faults.overload(request, openai_api))
    with flex_session(urgency_millis=1_000) as s:
        assert "error" not in s.call("chat", model="gpt-5", stream=True).text
    assert sent_tiers(s) == ["flex", None]


def test_tier_in_geminis_header_is_billed(monkeypatch):
    def generate(request):
        reply = gemini_api.generate_content(request)
        request.call.headers["X-Gemini-Service-Tier"] = reply["usageMetadata"].pop("serviceTier")
        return reply

    monkeypatch.setitem(gemini_api.ROUTES, ":generateContent", generate)
    with flex_session() as s:
        s.call("gemini")
    assert saved(s) > 0


def test_bedrock_gets_the_tier_as_an_object():
    parsed = parse_request(Converse(), b'{"messages": []}', "amazon.nova-pro-v1:0")
    data, _ = encode_request(Converse(), Needs(is_flex=True), parsed)
    assert json.loads(data) == {"messages": [], "serviceTier": {"type": "flex"}}


@pytest.mark.parametrize(
    ("status", "text", "expected"),
    [
        (429, "Resource unavailable", True),
        (429, "Too many requests at present", True),
        (408, "Request timed out", True),
        (500, "Server error", True),
        (429, "Rate limit reached on tokens per min: Limit 9000, Used 9000", False),
        (429, "insufficient_quota", False),
        (401, "Incorrect API key", False),
    ],
)
def test_rate_limits_are_told_from_refusals_of_the_tier(status, text, expected):
    assert lacks_capacity(status, read_error(status, {}, text, 10, 0), text) == expected


@pytest.mark.parametrize("is_refused", [False, True])
@pytest.mark.parametrize(
    ("header", "stream", "sign"),
    [
        ("x-stainless-read-timeout", False, b"HTTP/1.1 102"),
        ("x-stainless-read-timeout", True, b"HTTP/1.1 102"),
        ("x-stainless-timeout", True, (b":", b"data:")),
    ],
)
def test_delay_keeps_the_client_alive(header, stream, sign, is_refused):
    with flex_session(hold=True, stream_ms=100) as s:
        s.provider.traffic.flex.refused_percent = 100 * is_refused
        with raw_call(s, header, stream=stream) as lines:
            for _ in range(8):
                assert any(line.startswith(sign) for line in lines)
            s.provider.traffic.flex.refused_percent = 0
            s.provider.release.set()
            reply = lines.read().rpartition(b"HTTP/1.1 200")[2]
    assert b"four." in reply
    assert b"HTTP/1.1" not in reply
    assert saved(s) > 0


def test_client_that_gave_up_gets_the_standard_tier_next():
    with flex_session(hold=True) as s:
        with raw_call(s, "x-stainless-timeout", stream=False):
            wait_until(lambda: s.invoice.lines and s.run.gateway.flex_waits)
        wait_until(lambda: not s.run.gateway.flex_waits)
        s.provider.release.set()
        wait_until(s.records)  # While funds are reserved for it, the next call names its tier.
        s.call("chat", model="gpt-5")
        wait_until(lambda: len(s.records()) == 2)
    assert sent_tiers(s) == ["flex", None]


@pytest.mark.parametrize("agent", ["Python-urllib/3.12", "python-requests/2.32", "Boto3/1.40"])
def test_clients_of_pythons_http_module_get_a_limited_number_of_signs(agent, monkeypatch):
    monkeypatch.setattr(waiting_client, "_CONTINUES_MAX", 3)
    with flex_session() as s:
        s.provider.traffic.flex.refuses_next = 5
        with raw_call(s, "x-unknown", stream=False, agent=agent) as lines:
            assert lines.read().startswith(b"HTTP/1.1 100 Continue\r\n\r\n" * 3 + b"HTTP/1.1 200")


def test_slow_reply_keeps_urllib_alive():
    with (
        flex_session(hold=True) as s,
        raw_call(s, "x-server-timeout", stream=False, agent="Python-urllib/3.12") as lines,
    ):
        assert lines.readline() == b"HTTP/1.1 100 Continue\r\n"
        s.provider.release.set()
        assert b"four." in lines.read()


@pytest.mark.parametrize("stream", [False, True])
def test_urllib_skips_its_signs(stream):
    body = {"model": "gpt-5", "stream": stream, "messages": [{"role": "user", "content": "hi"}]}
    with flex_session() as s:
        s.provider.traffic.flex.refuses_next = 3
        request = urllib.request.Request(
            s.run.variables["OPENAI_BASE_URL"] + "/chat/completions",
            json.dumps(body).encode(),
            {"Authorization": f"Bearer {s.run.variables['OPENAI_API_KEY']}"},
        )
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as reply:
            assert b"four." in reply.read()


def test_tier_that_never_answers_is_left(monkeypatch):
    monkeypatch.setattr(flex_discount, "_REPLY_S_MAX", 0)
    with flex_session(hold=True) as s:
        with raw_call(s, "x-stainless-read-timeout", stream=False):
            wait_until(lambda: s.invoice.lines)
        s.provider.release.set()
        wait_until(s.records)  # While funds are reserved for it, the next call names its tier.
        s.call("chat", model="gpt-5")
        wait_until(lambda: len(s.records()) == 2)
    assert sent_tiers(s) == ["flex", None]


def test_reply_that_states_its_cost_still_has_a_saving(monkeypatch):
    def chat(request):
        reply = openai_api.chat(request)
        reply["usage"]["cost_usd"] = s.invoice.total_microusd / 1e6
        return reply

    monkeypatch.setitem(openai_api.ROUTES, "/chat/completions", chat)
    with flex_session() as s:
        s.call("chat", model="gpt-5")
    assert saved(s) == pytest.approx(s.billed_microusd, abs=1)


def openrouter(s):
    address, key = (s.run.variables[f"OPENROUTER_API_{name}"] for name in ("BASE", "KEY"))
    return s.run.openai().with_options(base_url=address, api_key=key).chat.completions


@pytest.mark.parametrize("states_cost", [True, False])
@pytest.mark.parametrize("is_served", [True, False])
@pytest.mark.parametrize("model", ["openai/gpt-5", "google/gemini-2.5-flash"])
def test_openrouter_is_asked_for_the_tier_and_bills_the_one_served(
    monkeypatch, model, is_served, states_cost
):
    def chat(request):
        reply = openai_api.chat(request)
        if states_cost:
            reply["usage"]["cost"] = s.invoice.total_microusd / 1e6
        return reply

    monkeypatch.setitem(openai_api.ROUTES, "/chat/completions", chat)
    with flex_session(ignore_tier=not is_served) as s:
        openrouter(s).create(model=model, messages=[{"role": "user", "content": "word" * 37}])
    assert sent_tiers(s) == ["flex"]
    assert s.invoice.lines[0].passes[0].tier == ("flex" if is_served else "default")
    assert saved(s) == pytest.approx(s.billed_microusd * is_served, abs=1)


@pytest.mark.parametrize("tier", [openai.omit, "flex"], ids=["the option's", "the program's"])
def test_limit_holds_if_openrouter_serves_the_standard_tier(tier):
    with flex_session(50_000, ignore_tier=True, output_tokens=60_000) as s:
        messages = [{"role": "user", "content": "hi"}]
        openrouter(s).create(model="openai/gpt-5", messages=messages, service_tier=tier)
    assert sent_tiers(s) == ["flex"]
    assert 45_000 < s.billed_microusd <= 50_000


def test_openrouter_is_not_asked_for_a_tier_that_it_lacks_or_that_changes_the_route():
    with flex_session(None, status=401) as s:
        for model in ("openai/gpt-4.1", "anthropic/claude-sonnet-4-5", "google/gemma-3-27b-it"):
            s.call("openrouter", model=model)
        s.call("openrouter", model="openai/gpt-5:nitro")
        s.call("openrouter", model="openai/gpt-5", provider={"order": ["azure"]})
    assert sent_tiers(s) == [None] * 5


def test_prompt_that_is_too_long_is_sent_once(monkeypatch):
    def reject(_):
        raise ApiError(400, "context_length_exceeded")

    fail_flex(monkeypatch, reject)
    with flex_session() as s:
        assert s.call("chat", model="gpt-5").status_code == 400
    assert sent_tiers(s) == ["flex"]
