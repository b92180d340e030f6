"""Under a hard limit, a hosted tool is bounded or refused wherever a request defines it."""

import anthropic
import pytest

from support.gateway.hosted_calls import QUESTION, assert_exact
from support.gateway.scripted_provider import scripted
from support.gateway.session import session

SEARCH = {"type": "web_search_20250305", "name": "web_search"}
FETCH = {"type": "web_fetch_20250910", "name": "web_fetch"}
FUNCTION = {"name": "look_up", "input_schema": {"type": "object"}}
ADDED_SEARCH = {"type": "additional_tools", "tools": [{"type": "tool_search"}]}
MESSAGES, RESPONSES = "/anthropic/v1/messages", "/openai/v1/responses"
CHAT, INTERACTIONS = "/openai/v1/chat/completions", "/gemini/v1beta/interactions"
DECISIONS, GEMINI_DECISIONS = "/openai/v1/decisions", "/gemini/v1beta/decisions"
MODELS = {
    MESSAGES: "claude-opus-5-5",
    INTERACTIONS: "gemini-2.5-flash",
    GEMINI_DECISIONS: "gemini-decision-1",
}


def addition(definition):
    return {"type": "tool_addition", "tool": {"type": "tool_definition", "definition": definition}}


def in_system_message(definition):
    return [*QUESTION, {"role": "system", "content": [addition(definition)]}]


def in_compaction(definition):
    block = {"type": "compaction", "content": "Tides.", "tool_changes": [addition(definition)]}
    return [{"role": "assistant", "content": [block]}, *QUESTION]


def ask(s, messages, **fields):
    return s.run.anthropic().beta.messages.create(
        model="claude-opus-5-5",
        max_tokens=1_024,
        messages=messages,
        betas=["inline-tools-2026-09-15"],
        **fields,
    )


@pytest.mark.parametrize("place", [in_system_message, in_compaction])
class TestClaude:
    @pytest.mark.parametrize(
        ("tool", "status"), [(SEARCH, 400), (SEARCH | {"max_uses": 10}, 402), (FETCH, 400)]
    )
    def test_ten_cents_pay_for_no_hosted_tool(self, place, tool, status):
        with session(100_000, searches=10) as s, pytest.raises(anthropic.APIStatusError) as raised:
            ask(s, place(tool))
        assert (raised.value.status_code, s.invoice.lines) == (status, [])

    def test_a_search_with_a_maximum_is_reserved_and_sent_unchanged(self, place):
        with session(2_000_000, searches=10, result_tokens=32_000) as s:
            reply = ask(s, place(SEARCH | {"max_uses": 3}))
        assert reply.usage.server_tool_use.web_search_requests == 3
        assert s.records()[0].changes == ()
        assert_exact(s)

    def test_without_a_limit_the_searches_are_billed(self, place):
        with session(None, searches=12) as s:
            ask(s, place(SEARCH))
        assert s.billed_microusd == s.invoice.total_microusd > 120_000

    def test_a_function_is_served(self, place):
        with session(100_000) as s:
            ask(s, place(FUNCTION))
        assert_exact(s)


def user(block):
    return [{"role": "user", "content": [block]}]


def status_of(path, fields):
    body = {"model": MODELS.get(path, "gpt-5-nano"), "max_tokens": 300, **fields}
    with scripted(50_000_000) as (provider, run):
        status = run.http().post(path, json=body).status_code
    assert bool(provider.seen) == (status == 200)
    return status


@pytest.mark.parametrize(
    ("path", "fields"),
    [
        (MESSAGES, {"messages": in_system_message({"type": "teleport_20270101"})}),
        (MESSAGES, {"messages": in_system_message(SEARCH | {"max_uses": 1}), "tools": [SEARCH]}),
        # Later requests would have these tools without defining them.
        (
            MESSAGES,
            {"messages": in_compaction(SEARCH | {"max_uses": 1}), "thread": {"type": "create"}},
        ),
        (RESPONSES, {"input": [ADDED_SEARCH]}),
        (RESPONSES, {"input": [ADDED_SEARCH], "conversation": "conv_1", "store": False}),
        # No SDK has these places.
        (MESSAGES, {"messages": user({"type": "tool_addition", "tool": FETCH})}),
        (MESSAGES, {"messages": user(addition(FUNCTION) | {"tools": [FETCH]})}),
        (RESPONSES, {"input": [{"type": "configuration_update", "set": [{"type": "mcp"}]}]}),
        (RESPONSES, {"input": [{"type": "attach", "reader": {"type": "video_read"}}]}),
        (INTERACTIONS, {"input": [{"type": "system_input", "addedTools": [{"type": "saw"}]}]}),
        (DECISIONS, {"input": "hi", "tools": [{"type": "web_search"}]}),
        (DECISIONS, {"input": "hi", "sources": [{"type": "web_search"}]}),
        (GEMINI_DECISIONS, {"input": "hi", "tools": [{"type": "url_context"}]}),
        (MESSAGES, {"messages": QUESTION, "server_tools": {"enabled": [FETCH]}}),
        (MESSAGES, {"messages": user({"type": "grant", "granted": {"what": FETCH}})}),
        (MESSAGES, {"messages": user(FETCH)}),
        (CHAT, {"messages": [{"role": "system", "tools": [{"type": "web_search"}]}]}),
        (RESPONSES, {"input": [{"type": "attach", "server": {"type": "mcp"}}]}),
        (RESPONSES, {"input": "hi", "tools": [{"type": "mcp", "execution": "client"}]}),
        (INTERACTIONS, {"input": [{"type": "user_input", "use": [{"type": "url_context"}]}]}),
    ],
)
def test_other_definitions_are_refused(path, fields):
    assert status_of(path, fields) == 400


@pytest.mark.parametrize(
    ("path", "fields"),
    [
        (
            MESSAGES,
            {"messages": QUESTION, "new_option": {"type": "on", "tools": [{"type": "saw"}]}},
        ),
        (MESSAGES, {"messages": user({"type": "note", "definition": {"type": "word"}})}),
        (MESSAGES, {"messages": user({"type": "tool_use", "input": {"tools": [FETCH]}})}),
        (
            MESSAGES,
            {"messages": user({"type": "tool_use", "caller": {"type": "code_execution_20250825"}})},
        ),
        (RESPONSES, {"input": [ADDED_SEARCH], "store": False}),
        (INTERACTIONS, {"input": [{"type": "system_input", "removed_tools": [{"type": "mcp"}]}]}),
        (CHAT, {"messages": QUESTION, "response_format": {"examples": [{"type": "mcp"}]}}),
        (RESPONSES, {"input": "hi", "metadata": {"type": "web_search"}}),
        (RESPONSES, {"input": "hi", "text": {"format": {"schema": {"const": {"type": "clock"}}}}}),
        (RESPONSES, {"input": [{"type": "web_search_call", "action": {"type": "search"}}]}),
        (INTERACTIONS, {"input": [{"type": "function_result", "result": {"type": "retrieval"}}]}),
    ],
)
def test_fields_that_define_no_tool_pass(path, fields):
    assert status_of(path, fields) == 200
