"""Anthropic's and OpenAI's clients for Bedrock Mantle are signed again, billed and limited."""

import os

import anthropic
import openai
import pytest
from openai.lib.bedrock import BedrockOpenAI

from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.shared.environment import providers
from maxwell.gateway.worker.providers.aws_signing import endpoint
from support.gateway.bedrock import KEYS, bedrock, settled, start

__all__ = ["bedrock", "start"]

REQUEST = {"messages": [{"role": "user", "content": "Name a river."}], "max_tokens": 1_000}


def call_claude():
    assert os.environ["ANTHROPIC_BEDROCK_MANTLE_BASE_URL"].startswith("http://127.0.0.1:")
    with anthropic.AnthropicBedrockMantle() as client:
        client.messages.create(model="anthropic.claude-sonnet-5", **REQUEST)


def call_gpt():
    assert os.environ["AWS_BEDROCK_BASE_URL"].startswith("http://127.0.0.1:")
    with BedrockOpenAI() as client:
        client.chat.completions.create(model="openai.gpt-5.4", **REQUEST)


@pytest.mark.parametrize("call", [pytest.param(call_claude, marks=pytest.mark.slow), call_gpt])
@pytest.mark.parametrize("has_token", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_calls_are_billed_as_invoiced_until_the_limit(start, bedrock, call, has_token):
    errors = anthropic.APIStatusError, openai.APIStatusError
    with (
        start(Purse(None, 50_000), has_token=has_token) as (_, steps),
        pytest.raises(errors) as end,
    ):
        [call() for _ in range(10)]
    assert end.value.status_code == 402, end.value
    assert [one.used.cost_microusd for one in settled(steps)] == bedrock.invoice
    assert 30_000 < sum(bedrock.invoice) <= 50_000


@pytest.mark.parametrize(
    ("service", "host"),
    [
        ("bedrock-mantle", "bedrock-mantle.eu-west-1.api.aws"),
        ("bedrock", "bedrock-runtime.eu-west-1.amazonaws.com"),
    ],
)
def test_default_host_follows_the_signature(service, host):
    headers = {"Authorization": f"Credential=AKIANODE/20260101/eu-west-1/{service}/aws4_request"}
    found = endpoint(providers(KEYS)["bedrock"], headers, "/openai/v1/responses")
    assert found == (f"https://{host}/openai/v1/responses", "eu-west-1", service)
