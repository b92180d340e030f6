"""A request is changed only where a limit needs it, and each change is recorded."""

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
from msgspec.structs import astuple

from support.gateway.harness import wait_until
from support.gateway.session import session
from support.gateway.trials import LONG, contended
from support.provider import directive, openai_api
from support.provider.request import ApiError

LONG_CONTEXT = "qwen/qwen-plus-2025-07-28"
"""Its context of a million tokens costs 0.78 USD, and it has no other published bound."""


def changes(s):
    return [astuple(change) for change in s.records()[-1].changes]


def sent_chats(s):
    return [one for one in s.provider.requests if one.path.endswith("/chat/completions")]


def serve_any_model(monkeypatch, check=lambda _: None):
    def chat(request):
        check(request.body)
        body = {"model": "gpt-4o-mini", "messages": request.body["messages"]}
        return openai_api.chat(replace(request, body=body))

    monkeypatch.setitem(openai_api.ROUTES, "/chat/completions", chat)


@pytest.fixture
def tariff(tmp_path):
    (tmp_path / "tariff.toml").write_text('"new" = { input = "1 USD", output = "1 USD" }')
    return tmp_path / "tariff.toml"


@pytest.mark.parametrize("stated", [{}, {"max_completion_tokens": 500}])
def test_no_maximum_is_added_if_the_context_can_be_reserved(monkeypatch, stated):
    serve_any_model(monkeypatch)
    with session(5_000_000) as s:
        assert s.call("openrouter", model=LONG_CONTEXT, **stated).status_code == 200
    assert s.last_body.keys() == {"model", "stream", "messages", *stated}
    assert changes(s) == []
    assert s.steps[0].amount.cost_microusd > 500_000


@pytest.mark.parametrize(
    ("text_bytes", "least", "most"), [(10, 0, 10_000), (500_000, 380_000, 500_000)]
)
def test_a_reply_without_usage_costs_no_whole_context(monkeypatch, text_bytes, least, most):
    reply = {"choices": [{"message": {"content": "x" * text_bytes}, "finish_reason": "stop"}]}
    monkeypatch.setitem(openai_api.ROUTES, "/chat/completions", lambda _: reply)
    with session(5_000_000) as s:
        s.call("openrouter", model=LONG_CONTEXT)
    assert least < s.billed_microusd < most


def test_a_maximum_is_added_if_the_context_cannot_be_reserved(monkeypatch):
    serve_any_model(monkeypatch)
    with session(300_000) as s:
        s.call("openrouter", model=LONG_CONTEXT)
    assert changes(s) == [("output_max", "max_tokens", None, s.last_body["max_tokens"])]


def test_the_context_is_not_reserved_without_a_limit(monkeypatch):
    serve_any_model(monkeypatch)
    with session(None) as s:
        s.call("openrouter", model=LONG_CONTEXT)
    assert changes(s) == []
    assert s.steps[0].amount.cost_microusd < 200_000


@pytest.mark.parametrize(("job", "conversation"), [(3_000_000, None), (None, 3_000_000)])
def test_no_call_waits_to_reserve_its_context(monkeypatch, job, conversation):
    limit = {"conversation_spend_max_microusd": conversation}
    serve_any_model(monkeypatch)
    with ThreadPoolExecutor(8) as pool, session(job, gateway=limit) as s:
        s.http.headers["X-Maxwell-Conversation"] = "one"
        hold = directive(hold=True)
        replies = [pool.submit(s.call, "openrouter", hold, model=LONG_CONTEXT) for _ in range(8)]
        wait_until(lambda: len(s.invoice.lines) == 8)
        s.provider.release.set()
        assert [reply.result().status_code for reply in replies] == [200] * 8


@pytest.mark.parametrize("padding", [0, 400_000], ids=["small", "decoded in a child"])
def test_each_change_is_recorded(padding):
    with session(900_000) as s:
        more = {"service_tier": "auto", "padding": [0] * padding}
        s.call("chat", maximum=128_000, model="gpt-5", stream=True, **more)
    assert changes(s) == [
        ("usage", "stream_options.include_usage", None, True),
        ("tier", "service_tier", "auto", "default"),
        ("lowered_max", "max_completion_tokens", 128_000, s.last_body["max_completion_tokens"]),
    ]


def test_gemini_keeps_the_programs_spelling():
    with session(50_000) as s:
        s.call("gemini", maximum=500, cached_content=None)
        assert s.last_body.keys() == {"contents", "generation_config", "cached_content"}
        s.call("gemini", maximum=60_000)
        assert s.last_body["generation_config"]["max_output_tokens"] < 20_000
        ambiguous = s.call("gemini", maximum=60_000, generationConfig={"maxOutputTokens": 5})
    assert ambiguous.status_code == 400
    assert "two spellings" in ambiguous.text


@pytest.mark.parametrize(
    ("status", "message"),
    [
        (400, "Your request exceeded model token limit"),
        (400, "请求参数有误"),
        (422, "Input validation error"),
        (404, "No endpoints found that can handle the requested parameters."),
    ],
)
def test_a_guessed_maximum_is_lowered_whatever_the_error_says(monkeypatch, tariff, status, message):
    def check(body):
        if body["max_tokens"] > 32_000:
            raise ApiError(status, message)

    serve_any_model(monkeypatch, check)
    with session(5_000_000, tariff=tariff) as s:
        s.http.headers["Idempotency-Key"] = "once"
        assert s.call("openrouter", model="new").status_code == 200
    assert changes(s) == [("lowered_max", "max_tokens", None, s.last_body["max_tokens"])]
    keys = [one.headers["idempotency-key"] for one in sent_chats(s)]
    assert keys[0] == "once"
    assert len(set(keys)) == len(keys) > 1


def test_an_error_that_the_maximum_cannot_have_caused_is_not_retried(monkeypatch, tariff):
    def check(body):
        if "fail" in body:
            raise ApiError(400, body["fail"])

    serve_any_model(monkeypatch, check)
    with session(5_000_000, tariff=tariff) as s:
        bodies = [{"fail": "content_filter"}, {"fail": "tool_use_failed"}, {}, {"fail": "bad role"}]
        statuses = [s.call("openrouter", model="new", **body).status_code for body in bodies]
    assert statuses == [400, 400, 200, 400]
    assert len(sent_chats(s)) == 4


@pytest.mark.parametrize(
    ("headers", "fields"), [({"Idempotency-Key": "once"}, {}), ({}, {"store": True})]
)
def test_a_request_that_must_run_only_once_waits_instead_of_being_tried(headers, fields):
    with contended() as (s, pool):
        s.http.headers.update(headers)
        reply = pool.submit(s.call, "chat", LONG, model="gpt-5", service_tier="default", **fields)
        wait_until(lambda: s.run.gateway.is_waiting or s.records())
    assert reply.result().status_code == 200
    assert len(sent_chats(s)) == 2
    assert changes(s) == []
