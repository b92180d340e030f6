"""boto3's calls to Amazon Bedrock are signed again, limited and billed as invoiced."""

from __future__ import annotations

import json
import os
import random
from contextlib import closing, suppress

import anthropic
import pytest
from botocore.exceptions import EventStreamError

from maxwell.errors import ConfigError
from maxwell.gateway.engine.funds.budget import Purse
from maxwell.gateway.shared import aws_settings
from maxwell.gateway.shared.environment import is_set_up, providers, with_providers, without_keys
from maxwell.gateway.worker.parsing.model_request import parse_request
from maxwell.gateway.worker.parsing.stream_parser import MessageSplitter, TooLong, UsageTracker
from maxwell.gateway.worker.protocols.bedrock import Converse, Invoke
from maxwell.gateway.worker.providers.aws_signing import destination
from support.gateway.bedrock import KEYS, bedrock, settled, start
from support.gateway.program_environment import program_environment
from support.scripted.bedrock import ANSWER, SECRET, SONNET, TOKEN, chunk, message

__all__ = ["bedrock", "start"]

MESSAGES = [{"role": "user", "content": [{"text": "Name a river."}]}]
NOVA, LLAMA = "us.amazon.nova-lite-v1:0", "meta.llama3-3-70b-instruct-v1:0"


def invoke(client, model, body, *, stream=False):
    if stream:
        reply = client.invoke_model_with_response_stream(modelId=model, body=json.dumps(body))
        return str(list(reply["body"]))
    return client.invoke_model(modelId=model, body=json.dumps(body))["body"].read().decode()


@pytest.mark.parametrize(
    ("has_token", "is_confined"),
    [
        pytest.param(False, False, marks=pytest.mark.slow),
        (False, True),
        pytest.param(True, False, marks=pytest.mark.slow),
        pytest.param(True, True, marks=pytest.mark.slow),
    ],
)
def test_every_operation_is_billed_as_invoiced(start, bedrock, has_token, is_confined):
    arn = f"arn:aws:bedrock:us-east-1:123456789012:inference-profile/{SONNET}"
    cached = [{"text": "Be brief."}, {"cachePoint": {"type": "default", "ttl": "1h"}}]
    claude = {
        "anthropic_version": "bedrock-2023-05-31",
        "max_tokens": 2_000,
        "messages": [{"role": "user", "content": "Name a river."}],
        "cache_control": {"type": "ephemeral", "ttl": "1h"},
    }
    options = {"has_token": has_token, "is_confined": is_confined, "region_name": "us-west-2"}
    with start(Purse(None, 5_000_000), **options) as (client, steps):
        for model in (SONNET, SONNET.replace("us.", "global."), arn, NOVA):
            request = {"modelId": model, "messages": MESSAGES, "system": cached}
            assert ANSWER in str(client.converse(**request))
            assert ANSWER in str(list(client.converse_stream(**request)["stream"]))
        for stream in (False, True):
            assert ANSWER in invoke(client, arn, claude, stream=stream)
            assert ANSWER in invoke(client, NOVA, {"messages": MESSAGES}, stream=stream)
        assert "0.5" in invoke(client, "amazon.titan-embed-text-v2:0", {"inputText": "a" * 999})
        assert (SECRET in str(os.environ)) == (not has_token and not is_confined)
        assert TOKEN not in str(os.environ)
    assert [call.used.cost_microusd for call in settled(steps)] == bedrock.invoice
    assert all(call.counted and not call.truncated for call in settled(steps))
    assert [call.model for call in settled(steps)].count(SONNET) == 6
    assert {request[0] for request in bedrock.requests} == {"token" if has_token else "us-west-2"}
    assert arn in {request[1] for request in bedrock.requests}
    assert "sk-maxwell" not in str(bedrock.requests)


def test_anthropic_client_is_counted_under_an_energy_limit(start, bedrock):
    request = {"model": SONNET, "max_tokens": 999, "messages": [{"role": "user", "content": "hi"}]}
    with start(Purse(10**12, None)) as (_, steps), anthropic.AnthropicBedrock() as client:
        assert client.messages.create(**request).content[0].text == ANSWER
        assert ANSWER in str(list(client.messages.create(**request, stream=True)))
    assert [call.used.cost_microusd for call in settled(steps)] == bedrock.invoice
    assert all(call.used.energy_uj for call in settled(steps))


def test_limit_shortens_the_last_call_and_then_raises_a_quota_error(start, bedrock):
    messages = [{"role": "user", "content": [{"text": "word" * 1_000}]}]
    with start(Purse(None, 50_000)) as (client, steps):
        for _ in range(3):
            client.converse(modelId=SONNET, messages=messages)
        with pytest.raises(client.exceptions.ServiceQuotaExceededException) as error:
            client.converse(modelId=SONNET, messages=messages)
    assert error.value.response["ResponseMetadata"]["RetryAttempts"] == 0
    assert [call.truncated for call in settled(steps)] == [False, False, True]
    assert 45_000 < sum(bedrock.invoice) <= 50_000
    assert "count-tokens" in {request[2] for request in bedrock.requests}


def test_unbounded_calls_are_rejected_by_name_only_under_a_limit(start, bedrock):
    tools = {"tools": [{"systemTool": {"name": "nova_grounding"}}]}
    with start(Purse(None, 1_000_000)) as (client, _):
        with pytest.raises(client.exceptions.ValidationException, match=r"InvokeModel for 'meta"):
            invoke(client, LLAMA, {"prompt": "hi"})
        with pytest.raises(client.exceptions.ValidationException, match="nova_grounding"):
            client.converse(modelId=NOVA, messages=MESSAGES, toolConfig=tools)
    assert not bedrock.requests
    with start(Purse(None, None)) as (client, steps):
        assert ANSWER in invoke(client, LLAMA, {"prompt": "hi"})
    assert [call.used.cost_microusd for call in settled(steps)] == bedrock.invoice


def test_embeddings_of_text_are_billed_from_a_header(start, bedrock):
    cohere, nova = "us.cohere.embed-v4:0", "amazon.nova-2-multimodal-embeddings-v1:0"
    with start(Purse(None, 1_000_000)) as (client, steps):
        invoke(client, cohere, {"texts": ["a" * 999]})
        invoke(client, nova, {"singleEmbeddingParams": {"text": {"value": "a" * 999}}})
        with pytest.raises(client.exceptions.ValidationException, match="but inline text"):
            invoke(client, nova, {"singleEmbeddingParams": {"video": {"format": "mp4"}}})
    assert [call.used.cost_microusd for call in settled(steps)] == bedrock.invoice


def test_an_embedding_behind_an_inference_profile_has_usage():
    usage = Invoke().read_header_usage({"x-amzn-bedrock-input-token-count": "5"})
    assert usage.passes == [("", {"input_tokens": 5})]


def test_limit_lowers_a_maximum_in_the_makers_format_and_reports_the_cut(start, bedrock):
    body = {"prompt": "hi", "max_tokens": 4_000}
    with start(Purse(None, 450)) as (client, steps):
        for _ in range(2):
            assert ANSWER in invoke(client, "mistral.mistral-7b-instruct-v0:2", body)
    assert [call.used.cost_microusd for call in settled(steps)] == bedrock.invoice
    assert [call.truncated for call in settled(steps)] == [False, True]


def test_a_cut_at_the_programs_own_maximum_is_reported(start):
    with start(Purse(None, None)) as (client, steps):
        for maximum in (5, 4_000):
            request = {"modelId": NOVA, "messages": MESSAGES}
            request["inferenceConfig"] = {"maxTokens": maximum}
            client.converse(**request)
            list(client.converse_stream(**request)["stream"])
            body = {"prompt": "hi", "max_tokens": maximum}  # Its reply has no stop reason.
            invoke(client, "mistral.mistral-7b-instruct-v0:2", body)
    assert [call.reached_own_max for call in settled(steps)] == [True] * 3 + [False] * 3


def test_the_priority_tier_is_reserved_and_billed_at_its_upper_bound(start, bedrock):
    with start(Purse(None, 1_000_000)) as (client, steps):
        config, tier = {"maxTokens": 500}, {"type": "priority"}
        client.converse(modelId=SONNET, messages=MESSAGES, inferenceConfig=config, serviceTier=tier)
    billed = settled(steps)[0].used.cost_microusd
    assert billed == pytest.approx(2 * bedrock.invoice[0], abs=1)
    assert billed <= steps[0].amount.cost_microusd


def test_optimized_latency_is_rejected_only_under_a_dollar_limit(start, bedrock):
    name = "optimized"
    in_body = {"performanceConfig": {"latency": name}}
    in_header = {"performanceConfigLatency": name}
    with start(Purse(None, 1_000_000)) as (client, _):
        with pytest.raises(client.exceptions.ValidationException, match=name):
            client.converse(modelId=NOVA, messages=MESSAGES, **in_body)
        with pytest.raises(client.exceptions.ValidationException, match=name):
            client.invoke_model(modelId=NOVA, body=json.dumps({"messages": MESSAGES}), **in_header)
    assert not bedrock.requests
    with start(Purse(None, None)) as (client, _):
        assert ANSWER in str(client.converse(modelId=NOVA, messages=MESSAGES, **in_body))


def test_exception_in_a_stream_reaches_the_client(start):
    messages = [{"role": "user", "content": [{"text": "FAIL"}]}]
    with start(Purse(None, 5_000_000)) as (client, steps):
        stream = client.converse_stream(modelId=SONNET, messages=messages)["stream"]
        with closing(stream), pytest.raises(EventStreamError, match="broken"):
            list(stream)
    (call,) = settled(steps)
    assert call.failed
    assert call.used.cost_microusd < 10_000


def test_another_identity_is_not_replaced_silently(start, bedrock):
    other = {"aws_access_key_id": "AKIAOTHER", "aws_secret_access_key": "other"}
    with (
        start(Purse(None, None), **other) as (client, steps),
        pytest.raises(client.exceptions.AccessDeniedException, match="SKIP=bedrock"),
    ):
        client.converse(modelId=SONNET, messages=MESSAGES)
    assert not bedrock.requests
    assert not settled(steps)


@pytest.mark.parametrize(
    "environ",
    [
        {"AWS_PROFILE": "work", "AWS_ENDPOINT_URL_BEDROCK_RUNTIME": "http://127.0.0.1:1"},
        KEYS | {"AWS_USE_FIPS_ENDPOINT": "true"},
        KEYS | {"MAXWELL_GATEWAY_SKIP": "bedrock", "ANTHROPIC_BEDROCK_BASE_URL": "http://h"},
    ],
)
def test_settings_that_cannot_be_routed_are_left_alone(environ):
    assert not is_set_up(environ)
    assert without_keys(environ) == environ


def test_keys_are_not_routed_without_botocore(monkeypatch):
    monkeypatch.setattr(aws_settings, "has_botocore", lambda: False)
    assert not is_set_up(KEYS)
    assert is_set_up({"AWS_BEARER_TOKEN_BEDROCK": "token"})


def test_program_keeps_its_own_credentials_beside_a_token():
    own = KEYS | {"AWS_CONTAINER_CREDENTIALS_FULL_URI": "http://127.0.0.1:1/own"}
    seen = program_environment(own | {"AWS_BEARER_TOKEN_BEDROCK": TOKEN})
    assert seen.items() >= own.items()
    assert TOKEN not in str(seen)


def test_invalid_settings_are_named():
    for name in ("AWS_ENDPOINT_URL", "AWS_SESSION_TOKEN"):
        with pytest.raises(ConfigError, match=name):
            providers(KEYS | {name: "a\nb"})


def test_job_neither_sees_nor_redirects_the_keys_that_it_is_lent():
    own = {"AWS_ENDPOINT_URL": "http://job", "AWS_USE_FIPS_ENDPOINT": "true"}
    for job in (own, own | {aws_settings.PACKED_VARIABLE: json.dumps(own)}):
        environ = with_providers(job, KEYS | {"AWS_REGION": "eu-west-1"})
        provider = providers(environ)["bedrock"]
        assert provider.address == "https://bedrock-runtime.eu-west-1.amazonaws.com"
        assert provider.signing_keys[1] == "node-secret"
        for confined in (False, True):
            assert "node-secret" not in str(program_environment(environ, confined=confined))


@pytest.mark.parametrize(
    ("signed", "region"),
    [("us-gov-west-1", "us-gov-west-1"), ("s3-us-west-2", "us-east-1"), ("a.test#", "us-east-1")],
)
def test_signature_selects_only_a_region(signed, region):
    headers = {"Authorization": f"AWS4-HMAC-SHA256 Credential=AKIANODE/20260101/{signed}/bedrock/"}
    address = f"https://bedrock-runtime.{region}.amazonaws.com"
    assert destination(providers(KEYS)["bedrock"], headers) == (address, region)


def test_stream_parser_survives_damage_and_any_split():
    generator = random.Random(43)
    usage = {"usage": {"inputTokens": 1, "outputTokens": 2}}
    messages = [message("messageStop", {}), chunk({"type": "ping"}), message("metadata", usage)]
    for round_number in range(2_000):
        data = bytearray(b"".join(messages))
        for _ in range(damage := round_number % 4):
            data[generator.randrange(len(data))] = generator.choice(b"\0\1\7\xff{")
        api = generator.choice([Converse(), Invoke()])
        splitter, tracker = MessageSplitter(), UsageTracker(api, hides=False)
        cut = generator.randrange(len(data))
        with suppress(*[TooLong] * bool(damage)):
            events = splitter.feed(bytes(data[:cut])) + splitter.feed(bytes(data[cut:]))
            assert b"".join(map(tracker.process_event, [*events, splitter.rest()])) == data
            found = api.read_usage(parse_request(Converse(), b"{}", "m"), tracker.state.response)
            assert damage or found.total("output_tokens") == 2
