"""Property and example tests for the stream, request and usage parsers."""

from __future__ import annotations

import inspect
import json
import random
import re
from contextlib import suppress
from itertools import pairwise
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from maxwell.gateway.shared.billing_ipc import Account
from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.calls.hosted_features import admit_features
from maxwell.gateway.worker.calls.request_changes import Needs, encode_request
from maxwell.gateway.worker.parsing.model_request import (
    HIDDEN_TOKENS,
    UNBOUNDED_TOKENS,
    parse_request,
)
from maxwell.gateway.worker.parsing.stream_parser import (
    EVENT_BYTES_MAX,
    EventSplitter,
    TooLong,
    UsageTracker,
    event_data,
)
from maxwell.gateway.worker.protocols import gemini, ollama, openai
from maxwell.gateway.worker.serving.routes import CHAT, EMBEDDINGS, MESSAGES, RESPONSES, find_route
from support.gateway.hosted_limits import job_setup
from support.gateway.request_bodies import body

APIS = [CHAT, RESPONSES, EMBEDDINGS, MESSAGES, openai.Compaction()]
APIS += [gemini.Generate(), gemini.Embed(), ollama.Generate(), ollama.Embed()]
PIECES = st.sampled_from(
    [b"\n", b"\r\n", b"\r", b"data: ", b'{"usage":', b"null}", b'{"a": 1}', b": ping", b"event: x"]
)


@settings(derandomize=True, max_examples=60)
@given(st.lists(PIECES, max_size=25), st.lists(st.integers(0, 120), max_size=8))
def test_event_parsing_is_independent_of_chunk_boundaries(
    pieces: list[bytes], cuts: list[int]
) -> None:
    stream = b"".join(pieces)
    unsplit = EventSplitter()
    expected = unsplit.feed(stream)
    parts = EventSplitter()
    offsets = sorted({0, len(stream), *(cut for cut in cuts if cut < len(stream))})
    found = [event for begin, end in pairwise(offsets) for event in parts.feed(stream[begin:end])]
    assert b"".join(found) + parts.rest() == stream
    assert [d for e in found if (d := event_data(e))] == [
        d for e in expected if (d := event_data(e))
    ]


def test_oversized_event_is_rejected() -> None:
    events = EventSplitter()
    assert events.feed(b"x" * EVENT_BYTES_MAX) == []
    with pytest.raises(TooLong):
        events.feed(b"x")


def random_object(rng: random.Random, words: list[str], depth: int = 0) -> dict:
    def value() -> object:
        if depth < 3 and rng.random() < 0.3:
            inner = random_object(rng, words, depth + 1)
            return rng.choice([inner, [inner]])
        return rng.choice([None, True, -1, 0, 7, 1.5, 10**15, [], [1], *rng.sample(words, 6)])

    return {key: value() for key in ["type", *rng.sample(words, 12 >> depth)]}


@pytest.mark.parametrize(
    "api", [APIS[0], *(pytest.param(api, marks=pytest.mark.slow) for api in APIS[1:])]
)
def test_adapters_accept_or_refuse_arbitrary_json(api) -> None:
    """Builds requests and events from the string literals in the adapter's source."""
    source = "".join(Path(inspect.getfile(kind)).read_text() for kind in type(api).__mro__[:2])
    words = sorted(set(re.findall(r'"([\w.]+)"', source)))
    counts = dict.fromkeys(
        ["input_tokens", "output_tokens", "prompt_tokens", "completion_tokens"], 5
    )
    rng, served = random.Random(1), 0
    for _ in range(150):
        with suppress(Refusal):
            request = parse_request(api, json.dumps(random_object(rng, words)).encode(), "m")
            served += 1
            assert request.input_tokens > 0
            assert request.choices >= 1
            json.dumps(api.count_request(request))
            original = json.dumps(request.body)
            needs = Needs(
                usage=request.hides_usage,
                output_max=3,
                chat_keys=("max_tokens",),
                searches_max=request.search and 1,
            )
            sent, changes = encode_request(api, needs, request)
            assert bool(changes) == (json.loads(sent) != request.body)
            assert json.dumps(request.body) == original
            data = random_object(rng, words) | {"usage": random_object(rng, words) | counts}
            watch = UsageTracker(api, hides=False)
            for payload in (json.dumps(data).encode(), rng.randbytes(20)):
                event = b"data: " + payload + b"\n\n"
                assert watch.process_event(event) == event
            for response in (data, watch.state.response):
                usage = api.read_usage(request, response)
                assert usage is None or usage.total("output_tokens") >= 0
    assert served > 30


@given(st.binary(max_size=200))
@settings(derandomize=True, max_examples=60)
def test_random_bytes_are_rejected(data: bytes) -> None:
    with pytest.raises(Refusal):
        parse_request(CHAT, data)


def message(*parts: dict[str, object]) -> list[dict[str, object]]:
    return [{"role": "user", "content": [{"type": "text", "text": "look"}, *parts]}]


def test_input_token_upper_bounds() -> None:
    picture = "data:image/png;base64," + "A" * 400_000
    image = {"type": "image_url", "image_url": {"url": picture}}
    plain = parse_request(CHAT, body(messages=message())).input_tokens
    assert plain < 1_500
    with_image = parse_request(CHAT, body(messages=message(image))).input_tokens
    assert 48_169 < with_image - plain < 51_000, "the published most of this model, not its bytes"
    source = {"type": "base64", "media_type": "image/png", "data": "A" * 400_000}
    nested = {"type": "tool_result", "content": [{"type": "image", "source": source}]}
    claude = body(model="claude-sonnet-5", messages=message(nested))
    assert 4_784 < parse_request(MESSAGES, claude).input_tokens < 8_000
    stored = body(input="and then?", previous_response_id="resp_1")
    assert parse_request(RESPONSES, stored).references == [("resp_1", UNBOUNDED_TOKENS)]
    file = {"type": "input_file", "file_id": "file_1"}
    assert parse_request(RESPONSES, body(input=message(file))).input_tokens > UNBOUNDED_TOKENS
    batch = parse_request(EMBEDDINGS, body(input=[[1, 2, 3]] * 1_000))
    assert batch.input_tokens > 3_000


@pytest.mark.parametrize(
    ("api", "more", "expected_text"),
    [
        (RESPONSES, {"tools": [{"type": "code_interpreter"}]}, "'code_interpreter'"),
        (MESSAGES, {"tools": [{"type": "web_fetch_20250910"}]}, "'web_fetch_20250910'"),
        (MESSAGES, {"mcp_servers": [{}]}, "mcp_servers"),
        (RESPONSES, {"agent_reference": {"name": "a"}}, "a stored agent"),
        (CHAT, {"extra_body": {"google": {"tools": [{"google_search": {}}]}}}, "google.tools"),
        (CHAT, {"web_search_options": {}}, "web_search_options"),
        (RESPONSES, {"multi_agent": {"enabled": True}}, "multi_agent"),
        (RESPONSES, {"input": [{"type": "additional_tools", "tools": [{"type": "mcp"}]}]}, "mcp"),
        (RESPONSES, {"tools": [{"type": "namespace", "tools": [{"type": "mcp"}]}]}, "mcp"),
        (RESPONSES, {"tools": [{"type": "shell", "environment": {"type": "container"}}]}, "shell"),
        (gemini.Generate(), {"tools": [{"google_search": {}}]}, "googleSearch"),
        (RESPONSES, {"background": True}, "background"),
        (CHAT, {"n": 0}, "n: expected a whole number above 0"),
        (CHAT, {"max_tokens": "many"}, "max_tokens: expected"),
    ],
)
def test_requests_with_unbounded_cost_are_rejected(
    api: object, more: dict[str, object], expected_text: str
) -> None:
    data, account = body(**more), Account(0, (False, True))
    with pytest.raises(Refusal, match=expected_text):
        admit_features(parse_request(api, data), "openai", account, job_setup())


@pytest.mark.parametrize(
    "tool",
    [
        {"name": "f"},
        *({"type": kind} for kind in (None, "custom", "bash_20250124", "browser_toolset_20260801")),
        {"type": "shell", "environment": {"type": "local"}},
        {"type": "namespace", "tools": [{"type": "function"}]},
        {"type": "tool_search", "execution": "client"},
    ],
)
def test_client_side_tools_are_served(tool) -> None:
    for api in (MESSAGES, RESPONSES):
        assert parse_request(api, body(tools=[tool])).input_tokens < 12_000


@pytest.mark.parametrize(
    "block",
    [
        {"type": "document", "source": {"type": "text", "data": "Grass is green."}},
        {"type": "tool_use", "input": {"type": "file", "file_id": "f"}},
        {"type": "tool_use", "input": {"type": "image", "source": {"data": "x" * 50_000}}},
    ],
)
def test_inline_text_is_bounded_by_its_length(block) -> None:
    data = body(messages=message(block))
    assert len(data) < parse_request(MESSAGES, data).input_tokens <= len(data) + HIDDEN_TOKENS


@pytest.mark.parametrize(
    "path", ["/openai/v1/models/../files", "/openai/v1/models/a/b/c", "/openai/v1/files", "/", ""]
)
def test_unlisted_routes_are_not_forwarded(path: str) -> None:
    assert not find_route("GET", path).is_free
    assert not find_route("DELETE", "/openai/v1/models/ft:mine").is_free
    assert find_route("GET", "/openai/v1/chat/completions").api is None


def test_only_unconfined_programs_can_pull_models() -> None:
    assert find_route("POST", "/ollama/api/pull", is_confined=False).is_free
    assert not find_route("POST", "/ollama/api/pull", is_confined=True).is_free
