"""Checks the oracle itself: the official SDKs accept its replies, and its invoice is right."""

import anthropic
import openai
import pytest

from support.provider import ANSWER, KEYS, directive

SCHEMA = {"type": "object", "properties": {"a": {"type": "integer"}}}
MESSAGES = [{"role": "user", "content": "x" * 4_000}]
"""1,001 tokens."""


@pytest.fixture
def gpt(provider):
    with openai.OpenAI(
        base_url=f"{provider.url}/v1",
        api_key=KEYS["openai"],
        http_client=openai.DefaultHttpxClient(trust_env=False),
    ) as client:
        yield client


@pytest.fixture
def claude(provider):
    with anthropic.Anthropic(
        base_url=provider.url,
        api_key=KEYS["anthropic"],
        http_client=anthropic.DefaultHttpxClient(trust_env=False),
    ) as client:
        yield client.beta.messages


def costs(provider):
    return [line.cost_microusd for line in provider.invoice.lines]


def test_chat_is_billed_by_tier_and_rounded_up(provider, gpt):
    request = {"model": "gpt-4o", "messages": MESSAGES}
    assert gpt.chat.completions.create(**request).choices[0].message.content == ANSWER
    short = gpt.chat.completions.create(**request, max_tokens=10, service_tier="priority")
    assert short.choices[0].finish_reason == "length"
    assert costs(provider) == [2_503 + 1_000, 4_255 + 170]


def test_streamed_chat_calls_a_tool(gpt):
    tools = [{"type": "function", "function": {"name": "f", "parameters": SCHEMA, "strict": True}}]
    with gpt.chat.completions.stream(model="gpt-4o", messages=MESSAGES, tools=tools) as stream:
        (call,) = stream.get_final_completion().choices[0].message.tool_calls
    assert call.function.arguments == '{"a": 2}'


def test_stored_response_is_billed_as_input(gpt):
    tools = [{"type": "function", "name": "f", "parameters": SCHEMA}]
    with gpt.responses.stream(model="gpt-4.1", input=MESSAGES, tools=tools) as stream:
        first = stream.get_final_response()
    assert first.output[0].name == "f"
    request = {"model": "gpt-4.1", "input": "more", "previous_response_id": first.id}
    with gpt.responses.stream(**request) as stream:
        second = stream.get_final_response()
    assert second.output_text == ANSWER
    counted = gpt.responses.input_tokens.count(**request).input_tokens
    assert second.usage.input_tokens == counted == first.usage.total_tokens + 1


@pytest.mark.parametrize(
    ("extra", "cost_microusd"),
    [
        ({}, 1_001 + 500),
        ({"cache_control": {"type": "ephemeral"}}, 1_252 + 500),
        ({"cache_control": {"type": "ephemeral", "ttl": "1h"}}, 2_002 + 500),
        ({"tools": [{"name": "f", "input_schema": SCHEMA}]}, 1_006 + 500),
        (
            {"fallbacks": [{"model": "claude-opus-4-6"}], "system": directive(decline_after=10)},
            (1_006 + 50) + (5_030 + 2_500),
        ),
        (
            {"context_management": {"edits": [{"type": "compact_", "trigger": {"value": 1}}]}},
            (1_001 + 1_000) + (200 + 500),
        ),
    ],
)
def test_message_prices(provider, claude, extra, cost_microusd):
    request = {"model": "claude-haiku-4-5", "max_tokens": 500, "messages": MESSAGES, **extra}
    plain = claude.create(**request)
    with claude.stream(**request) as stream:
        assert stream.get_final_message().usage.to_dict() == plain.usage.to_dict()
    assert costs(provider) == [cost_microusd] * 2


def test_invalid_requests_are_rejected_free_of_charge(provider, gpt, claude):
    with pytest.raises(openai.AuthenticationError):
        gpt.with_options(api_key="wrong").embeddings.create(model="gpt-4o", input="x")
    with pytest.raises(openai.BadRequestError, match="at most 16384"):
        gpt.chat.completions.create(model="gpt-4o", messages=MESSAGES, max_tokens=16_385)
    with pytest.raises(anthropic.BadRequestError, match="budget_tokens"):
        claude.create(
            model="claude-haiku-4-5",
            messages=MESSAGES,
            max_tokens=2_000,
            thinking={"type": "enabled", "budget_tokens": 2_000},
        )
    assert costs(provider) == []
