"""The gateway records what a provider got and sent, in every protocol, without keys."""

import base64
import gzip
import json
import random
import re
from contextlib import suppress

import httpx2
import pytest

from support.gateway.sample_replies import CLAUDE, CONVERSE, EVENTS, TOOLS, sse
from support.gateway.scripted_provider import scripted
from support.gateway.session import APIS, session
from support.gateway.transcripts import Transcript
from support.provider import KEYS, directive
from support.scripted.bedrock import SONNET, chunk

AWS_EVENTS = {"content-type": "application/vnd.amazon.eventstream"}


@pytest.fixture
def transcript():
    return Transcript()


def comparable(value):
    """Leaves out IDs, times and empty fields, in which two replies of the mock may differ."""
    if isinstance(value, list):
        return list(map(comparable, value))
    if not isinstance(value, dict):
        return value
    kept = (key for key in value if not re.search("id$|Id$|^created|^updated|duration", key))
    return {key: comparable(value[key]) for key in kept if value[key] not in (None, "", [])}


@pytest.mark.parametrize(
    ("api", "has_tools"), [*((api, False) for api in APIS), *((api, True) for api in TOOLS)]
)
def test_stream_is_assembled_into_the_unstreamed_reply(transcript, api, has_tools):
    more = {"tools": TOOLS[api]} if has_tools else {}
    with session(None, gateway={"owner": transcript}) as opened:
        whole = opened.call(api, maximum=500, **more).json()
        opened.call(api, maximum=500, stream=api != "embeddings", **more).raise_for_status()
    plain, streamed = transcript.read()
    assert [plain.request, streamed.request] == [one.body for one in opened.provider.requests]
    assert (plain.reply, plain.status, plain.is_streamed) == (whole, 200, False)
    assert comparable(streamed.reply) == comparable(whole)
    assert streamed.is_streamed == (api != "embeddings")
    assert [(one.is_cut_off, one.error) for one in (plain, streamed)] == [(False, "")] * 2
    assert "?" not in streamed.path


@pytest.mark.parametrize("stream_ms", [0, 150])
@pytest.mark.parametrize("api", ["chat", "messages", "responses", "gemini", "ollama"])
def test_text_that_the_gateway_does_not_decode_is_recorded(transcript, api, stream_ms):
    """A paced stream takes the native relay, and one that arrives at once is matched in runs."""
    with session(None, gateway={"owner": transcript}, stream_ms=stream_ms) as opened:
        text = directive(output_tokens=300)
        more = {"store": False} if api == "responses" else {}
        whole = opened.call(api, text, 500, **more).json()
        opened.call(api, text, 500, stream=True, **more).raise_for_status()
    assert comparable(transcript.read()[1].reply) == comparable(whole)


def test_similar_events_keep_any_text(transcript):
    pieces = ['a\\"', '"},"finish_reason":null}]}\n\n', "\\", "é😀", '","content":"', "\n"] * 2_000
    chunks = [
        {"obfuscation": "x" * (n % 7), "choices": [{"index": 0, "delta": {"content": piece}}]}
        for n, piece in enumerate(pieces)
    ]
    last = {"choices": [{"index": 0, "delta": {}, "finish_reason": "stop"}]}
    with scripted(owner=transcript) as (provider, run):
        provider.reply("/v1/chat/completions", sse(*chunks, last), headers=EVENTS)
        body = {"model": "gpt-4o", "messages": [], "stream": True}
        run.http().post("/openai/v1/chat/completions", json=body).raise_for_status()
    (exchange,) = transcript.read()
    assert exchange.reply["choices"][0]["message"]["content"] == "".join(pieces)


CONVERSE_CONTENT = [{"text": "The Nile."}, {"toolUse": {"name": "f", "input": {"a": 1}}}]
THINKING = {"type": "thinking", "thinking": "Longest?", "signature": "c2ln"}


@pytest.mark.parametrize(
    ("path", "events", "expected"),
    [
        (
            f"/model/{SONNET}/converse-stream",
            CONVERSE,
            {
                "output": {"message": {"role": "assistant", "content": CONVERSE_CONTENT}},
                "stopReason": "tool_use",
                "usage": {"inputTokens": 1, "outputTokens": 2},
            },
        ),
        (
            f"/model/{SONNET}/invoke-with-response-stream",
            list(map(chunk, CLAUDE)),
            {"role": "assistant", "content": [THINKING], "stop_reason": "end_turn"},
        ),
        (
            "/model/meta.llama3-3-70b-instruct-v1:0/invoke-with-response-stream",
            [chunk({"generation": "The "}), chunk({"generation": "Nile.", "stop_reason": "stop"})],
            {"generation": "The Nile.", "stop_reason": "stop"},
        ),
    ],
)
def test_bedrock_stream_is_assembled(transcript, path, events, expected):
    with scripted(owner=transcript) as (provider, run):
        provider.reply(path.replace(":", "%3A"), events, headers=AWS_EVENTS)
        run.http().post(f"/bedrock{path}", json={"messages": []}).raise_for_status()
    (exchange,) = transcript.read()
    assert (exchange.request, exchange.reply) == (json.loads(provider.seen[0].body), expected)


def test_compressed_bodies_and_geminis_array_are_read(transcript):
    parts = [{"candidates": [{"content": {"parts": [{"text": text}]}}]} for text in ("A", "B")]
    path, body = "/v1beta/models/gemini-2.5-flash:streamGenerateContent", {"contents": []}
    encoding = {"content-encoding": "gzip"}
    with scripted(owner=transcript) as (provider, run):
        provider.reply(path, [gzip.compress(json.dumps(parts).encode())], headers=encoding)
        data = gzip.compress(json.dumps(body).encode())
        run.http().post(f"/gemini{path}?key={run.gateway.key}", content=data, headers=encoding)
    (exchange,) = transcript.read()
    assert (exchange.path, exchange.request) == (path, body)
    assert exchange.reply == {"candidates": [{"content": {"parts": [{"text": "AB"}]}}]}


def test_failed_cut_off_and_refused_calls_are_marked(transcript):
    with session(20_000, gateway={"owner": transcript}) as opened:
        failed = opened.call("chat", directive(status=400), 10)
        with suppress(httpx2.TransportError):
            opened.call("messages", directive(disconnect=1), 200, stream=True)
        opened.call("chat", directive(drop=1), 10)
        refused = opened.call("chat", "word " * 100_000, 10)
        invalid = opened.http.post("/openai/v1/chat/completions", content=b"{not json")
    error, cut, dropped, unpaid, unparsed = transcript.read()
    assert (error.status, error.reply, error.refused) == (400, failed.json(), False)
    assert cut.is_cut_off
    assert cut.reply["content"][0]["text"].startswith("word")
    assert (dropped.is_cut_off, dropped.reply, dropped.status) == (True, None, 0)
    assert "interrupted" in dropped.error
    assert (unpaid.refused, unpaid.status, unpaid.reply) == (True, 402, refused.json())
    assert (unpaid.model, unpaid.request["messages"][0]["content"]) == ("gpt-4o", "word " * 100_000)
    assert (unparsed.request, unparsed.reply) == ("{not json", invalid.json())


def test_each_request_of_a_repeated_call_is_recorded(transcript):
    with session(None, gateway={"owner": transcript, "discounts": ("flex",)}) as opened:
        opened.provider.traffic.flex.refuses_next = 1
        opened.call("chat", model="gpt-5").raise_for_status()
    first, second = transcript.read()
    assert [first.request, second.request] == [one.body for one in opened.provider.requests]
    assert [(one.status, one.is_withheld) for one in (first, second)] == [(429, True), (200, False)]


def test_no_key_is_kept(transcript):
    server = {"type": "mcp", "server_label": "a", "server_url": "https://mcp.invalid"}
    server |= {"authorization": "oauth-secret", "headers": {"X-Token": "header-secret"}}
    function = {"type": "function", "name": "fetch"}
    function["parameters"] = {"properties": {"headers": {"type": "object"}}}
    with session(None, gateway={"owner": transcript}) as opened:
        key = opened.run.gateway.key
        text = f"{'Some text. ' * 1_000} OPENAI_API_KEY={key} OTHER={KEYS['anthropic']}"
        for ending in ("", " and more"):
            opened.call("responses", text + ending, tools=[server, function])
    first, second = transcript.read()
    for secret in (key[-32:], KEYS["anthropic"], KEYS["openai"], "oauth-secret", "header-secret"):
        assert secret not in repr([first, second])
    assert second.request["input"] == first.request["input"] + " and more"
    assert second.request["tools"][1] == function


def test_tool_calls_and_schemas_that_resemble_credentials_are_kept(transcript):
    arguments = {"headers": {"Accept": "text/html"}, "api_key": "demo"}
    use = {"type": "tool_use", "id": "a", "name": "fetch", "input": arguments}
    tools = [
        {"name": "fetch", "input_schema": {"properties": {"headers": schema}}}
        for schema in ({"type": "boolean"}, {"$ref": "#/$defs/Headers"})
    ]
    body = {"model": "claude-sonnet-4-6", "max_tokens": 9, "tools": tools}
    body["messages"] = [{"role": "assistant", "content": [use]}]
    server = {"type": "url", "name": "a", "url": "https://mcp.invalid"}
    with scripted(owner=transcript) as (_, run):
        for servers in ([], [server | {"authorization_token": "secret"}]):
            run.http().post("/anthropic/v1/messages", json=body | {"mcp_servers": servers})
    assert [one.request for one in transcript.read()] == [
        body | {"mcp_servers": servers}
        for servers in ([], [server | {"authorization_token": "***"}])
    ]


def test_large_request_arrives_in_parts(transcript):
    text = base64.b64encode(random.Random(0).randbytes(5 << 20)).decode()
    with scripted(owner=transcript) as (_, run):
        run.http().post("/openai/v1/embeddings", json={"model": "any", "input": text})
    assert transcript.read()[0].request["input"] == text


@pytest.mark.parametrize(("said_bytes", "result_bytes"), [(12, 12), (1_500, 12), (150, 1_500)])
def test_100_steps_take_at_most_twice_the_last_request(transcript, said_bytes, result_bytes):
    """Random replies come in pieces of four characters, and a cache marker moves with each step."""
    rng, messages = random.Random(0), []

    def text(size_bytes):
        return base64.b64encode(rng.randbytes(size_bytes * 3 // 4)).decode()

    with scripted(owner=transcript) as (provider, run):
        http = run.http()
        for _ in range(100):
            said, block = text(said_bytes), {"type": "text", "text": text(result_bytes)}
            start = {"id": f"msg_{text(24)}", "content": [], "usage": {"input_tokens": 9}}
            deltas = [{"text": said[at : at + 4]} for at in range(0, len(said), 4)]
            events = sse(
                {"type": "message_start", "message": start},
                *({"type": "content_block_delta", "index": 0, "delta": one} for one in deltas),
                {"type": "message_delta", "delta": {}, "usage": {"output_tokens": 9}},
                {"type": "message_stop"},
            )
            provider.reply("/v1/messages", [b"".join(events)], headers=EVENTS)
            marked = {"role": "user", "content": [block | {"cache_control": {"type": "ephemeral"}}]}
            body = {"model": "claude-sonnet-4-6", "max_tokens": 999, "stream": True}
            body |= {"messages": [*messages, marked], "system": "Be brief."}
            http.post("/anthropic/v1/messages", json=body).raise_for_status()
            messages += [{"role": "user", "content": [block]}]
            messages += [{"role": "assistant", "content": [{"type": "text", "text": said}]}]
    exchanges = transcript.read()
    assert [one.request for one in exchanges] == [json.loads(one.body) for one in provider.seen]
    replies = [one.reply["content"][0]["text"] for one in exchanges]
    assert replies == [one["content"][0]["text"] for one in messages[1::2]]
    assert transcript.size_bytes <= 2 * len(provider.seen[-1].body)
