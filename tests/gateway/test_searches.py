"""Web search, tool search and Codex's search are served under a hard limit, which holds."""

import json

import pytest

from maxwell.gateway.engine.bypass.bypass_detection import gateway_variables
from maxwell.gateway.shared.environment import variables
from maxwell.gateway.worker.parsing.model_request import parse_request
from maxwell.gateway.worker.protocols.bedrock import Invoke
from support.gateway.hosted_calls import CLAUDE_SEARCH, assert_exact
from support.gateway.session import session
from support.provider import anthropic_api, openai_api
from support.provider.request import ApiError

LIMIT_MICROUSD = 5_000_000
CLAUDE_TOOL_SEARCH = {"type": "tool_search_tool_bm25_20251119", "name": "tool_search_tool_bm25"}
SCHEMA = {"type": "object", "description": "word " * 200}
CODEX_SEARCH = {
    "id": "session",
    "model": "gpt-5",
    "commands": {"search_query": [{"q": "tides"}]},
    "max_output_tokens": 10_000,
}


def catalog(api, count):
    """Returns a tool search, and deferred tools of 1 kB each."""
    search, tool = CLAUDE_TOOL_SEARCH, {"input_schema": SCHEMA}
    if api == "responses":
        search, tool = {"type": "tool_search"}, {"type": "function", "parameters": SCHEMA}
    return [search, *(tool | {"name": f"f{n}", "defer_loading": True} for n in range(count))]


@pytest.mark.parametrize(("maximum", "budget"), [(16_000, 10_000), (4_096, 3_000)])
@pytest.mark.parametrize("conversation_microusd", [None, 2_000_000])
def test_searches_fall_before_the_stated_maximum(maximum, budget, conversation_microusd):
    ask = {"model": "claude-sonnet-4-5", "thinking": {"type": "enabled", "budget_tokens": budget}}
    gateway = {"conversation_spend_max_microusd": conversation_microusd}
    with session(LIMIT_MICROUSD, gateway=gateway, searches=99, result_tokens=5_000) as s:
        reply = s.call("messages", maximum=maximum, tools=[CLAUDE_SEARCH], **ask)
    assert reply.status_code == 200
    assert s.last_body["max_tokens"] == maximum
    assert 2 <= s.last_body["tools"][0]["max_uses"] < 8
    assert s.steps[0].amount.cost_microusd <= (conversation_microusd or LIMIT_MICROUSD)
    assert_exact(s)


def test_a_huge_maximum_falls_to_an_ample_one_before_the_searches():
    with session(LIMIT_MICROUSD) as s:
        s.call("messages", maximum=128_000, tools=[CLAUDE_SEARCH | {"max_uses": 4}])
    assert 16_384 <= s.last_body["max_tokens"] < 128_000
    assert s.last_body["tools"][0]["max_uses"] == 4


@pytest.mark.parametrize("api", ["messages", "responses"])
def test_tool_search_in_a_large_catalog_goes_out_unchanged(api):
    with session(LIMIT_MICROUSD) as s:
        assert s.call(api, maximum=16_000, tools=catalog(api, 300)).status_code == 200
    assert s.records()[0].changes == ()
    assert_exact(s)


def test_the_limit_covers_ten_tool_searches_that_the_token_count_omits(monkeypatch):
    prompt_tokens, definition_tokens = 10_000, 1_000

    def count(request):
        if request.hosted_tool("tool_search"):
            raise ApiError(400, "Server tools are not supported in the count_tokens endpoint")
        return {"input_tokens": prompt_tokens}

    def ten_searches(request):
        read = sum(prompt_tokens + done * (5 * definition_tokens + 1_000) for done in range(11))
        written = 10 * 1_000 + request.body["max_tokens"]
        return {"usage": {"input_tokens": read, "output_tokens": written}}

    monkeypatch.setitem(anthropic_api.ROUTES, "/messages/count_tokens", count)
    monkeypatch.setitem(anthropic_api.ROUTES, "/messages", ten_searches)
    with session(2_000_000) as s:
        s.call("messages", "word" * prompt_tokens, 64_000, tools=catalog("messages", 60))
    assert 1_600_000 < s.billed_microusd <= 2_000_000


@pytest.mark.parametrize(
    ("api", "model", "search"),
    [
        ("messages", "claude-opus-4-6", {"name": "ToolSearch", "input_schema": SCHEMA}),
        ("responses", "gpt-5", {"type": "tool_search", "execution": "client"}),
        ("responses", "gpt-5", {"type": "tool_search"}),
    ],
    ids=["Claude Code", "Codex", "hosted"],
)
def test_tool_search_after_a_long_history_is_served(api, model, search):
    tools = [search, *catalog(api, 50)[1:]]
    with session(LIMIT_MICROUSD) as s:
        assert s.call(api, "the " * 100_000, 32_000, model=model, tools=tools).status_code == 200
    assert {change.kind for change in s.records()[0].changes} <= {"tier"}


def test_a_deferred_tool_is_input_once_a_message_refers_to_it():
    def input_tokens(name):
        result = {"type": "tool_result", "content": [{"type": "tool_reference", "tool_name": name}]}
        body = {"anthropic_version": "1", "messages": [{"role": "user", "content": [result]}]}
        data = json.dumps(body | {"tools": catalog("messages", 2)}).encode()
        return parse_request(Invoke(), data, "anthropic.claude-sonnet-5").input_tokens

    assert input_tokens("f1") - input_tokens("f9") > 1_000


@pytest.mark.parametrize(("limit_microusd", "served"), [(None, 3), (25_000, 2)])
def test_a_search_by_codex_costs_one_fee(limit_microusd, served):
    with session(limit_microusd) as s:
        replies = [s.http.post("/openai/v1/alpha/search", json=CODEX_SEARCH) for _ in range(3)]
    assert [reply.status_code for reply in replies] == [200] * served + [402] * (3 - served)
    assert s.last_body == CODEX_SEARCH
    assert s.billed_microusd == s.invoice.total_microusd == served * 10_000
    assert all(record.counted for record in s.records())


def test_a_failed_search_by_codex_is_free(monkeypatch):
    def fail(_):
        raise ApiError(400, "usage of this command is not allowed")

    monkeypatch.setitem(openai_api.ROUTES, "/alpha/search", fail)
    with session() as s:
        assert s.http.post("/openai/v1/alpha/search", json=CODEX_SEARCH).status_code == 400
    assert s.billed_microusd == 0


@pytest.mark.parametrize(
    ("environ", "provider", "expected"),
    [
        ({}, "anthropic", "true"),
        ({"ANTHROPIC_BASE_URL": "https://api.anthropic.com/"}, "anthropic", "true"),
        ({"CLAUDE_CODE_USE_VERTEX": "0"}, "anthropic", "true"),
        ({"ENABLE_TOOL_SEARCH": "false"}, "anthropic", "false"),
        ({"ANTHROPIC_BASE_URL": "https://api.anthropic.com.example"}, "anthropic", None),
        ({"CLAUDE_CODE_USE_VERTEX": "1"}, "anthropic", None),
        ({}, "openai", None),
    ],
)
def test_claude_code_keeps_its_tool_search_also_in_a_sandbox(environ, provider, expected):
    seen = environ | variables(1, "key", environ, [provider])
    assert seen.get("ENABLE_TOOL_SEARCH") == expected
    assert gateway_variables(seen).get("ENABLE_TOOL_SEARCH") == expected
