"""Only calls for which a lower maximum is known to cut, and to do nothing else, are trials."""

import json

import pytest

from maxwell.gateway.shared.billing_ipc import Provider
from maxwell.gateway.worker.calls.trial_support import can_try, may_be_cut
from maxwell.gateway.worker.parsing.model_request import parse_request
from maxwell.gateway.worker.pricing.model_rate_lookup import Tariff
from maxwell.gateway.worker.protocols.anthropic import Messages
from maxwell.gateway.worker.protocols.bedrock import Converse
from maxwell.gateway.worker.protocols.gemini import Generate
from maxwell.gateway.worker.protocols.openai import Chat
from maxwell.gateway.worker.providers.upstream import Upstream
from support.scripted.bedrock import SONNET

PROXY = "proxy.example"
STATED = {"max_tokens": 10_000, "inferenceConfig": {"maxTokens": 10_000}}
APIS = {"anthropic": Messages(), "bedrock": Converse(), "gemini": Generate()}


def is_tried(provider, host, model, body):
    api = APIS.get(provider, Chat())
    upstream = Upstream(
        provider, Provider(f"https://{host}/v1", {}, ready=True), None, Tariff({}, ""), 1
    )
    return can_try(api, parse_request(api, json.dumps(body).encode(), model), upstream)


@pytest.mark.parametrize(
    ("provider", "host", "model"),
    [
        ("openai", "api.openai.com", "o3"),
        ("openai", PROXY, "gpt-5"),
        ("azure", "lab.openai.azure.com", "gpt-4o"),
        ("anthropic", PROXY, "claude-sonnet-4-6"),
        ("gemini", PROXY, "gemini-2.5-flash"),
    ],
)
def test_a_makers_own_models_are_tried(provider, host, model):
    assert is_tried(provider, host, model, {})
    assert is_tried(provider, host, model, STATED)


@pytest.mark.parametrize(
    ("provider", "host", "model"),
    [
        ("bedrock", PROXY, SONNET),
        ("deepseek", PROXY, "deepseek-v4-flash"),
        ("openai", "api.groq.com", "openai/gpt-oss-120b"),
    ],
)
def test_a_trial_never_replaces_a_default_that_may_be_lower(provider, host, model):
    assert not is_tried(provider, host, model, {})
    assert is_tried(provider, host, model, STATED)


@pytest.mark.parametrize("model", ["gemini-nano-banana-2.1", "gemini-omni-1.1-flash"])
def test_a_model_that_generates_media_unasked_is_not_tried(model):
    assert not is_tried("gemini", PROXY, model, {})


def test_a_maximum_that_the_provider_ignores_counts_as_none():
    assert not is_tried("deepseek", PROXY, "deepseek-v4-flash", {"max_completion_tokens": 64_000})


@pytest.mark.parametrize(
    ("provider", "host", "model"),
    [
        ("openrouter", PROXY, "gpt-5"),
        ("openai", "openrouter.ai", "gpt-5"),
        ("openai", PROXY, "openai/gpt-5"),
        ("openai", PROXY, "claude-sonnet-4-6"),
        ("openai", PROXY, "gpt-oss-120b"),
        ("openai", "generativelanguage.googleapis.com", "gemini-2.5-flash"),
        ("anthropic", "eu.openrouter.ai:443", "claude-sonnet-4-6"),
        ("anthropic", "api.deepseek.com", "claude-sonnet-4-6"),
        ("anthropic", PROXY, "anthropic/claude-sonnet-4.5"),
        ("bedrock", PROXY, "us.amazon.nova-pro-v1:0"),
        ("gemini", PROXY, "gemini-2.5-flash-image"),
        ("groq", PROXY, "groq/compound"),
        ("lab", PROXY, "gpt-5"),
    ],
)
def test_other_calls_wait(provider, host, model):
    assert not is_tried(provider, host, model, STATED)


@pytest.mark.parametrize(("reason", "is_cut"), [("malformed_tool_use", True), ("tool_use", False)])
def test_a_malformed_tool_call_at_bedrock_may_be_a_cut(reason, is_cut):
    api = Converse()
    reply = {"stopReason": reason, "usage": {"inputTokens": 9, "outputTokens": 4_000}}
    assert may_be_cut(api.read_usage(parse_request(api, b"{}", SONNET), reply), 4_096) == is_cut
