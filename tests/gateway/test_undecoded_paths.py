"""Skipping the decoder changes no bound, bill or forwarded value."""

from __future__ import annotations

import asyncio
import json
import random
from itertools import pairwise

import msgspec
import pytest

from maxwell.gateway.shared.billing_ipc import Provider
from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.loops.steps import latest_step
from maxwell.gateway.worker.parsing import large_requests, response_reader, stream_parser
from maxwell.gateway.worker.parsing.model_request import parse_request
from maxwell.gateway.worker.parsing.request_history import EncodedHistory
from maxwell.gateway.worker.parsing.settings_cache import SettingsCache
from maxwell.gateway.worker.pricing.output_estimate import OutputEstimate
from maxwell.gateway.worker.pricing.token_count_cache import prefix_digests
from maxwell.gateway.worker.protocols import bedrock, gemini, ollama
from maxwell.gateway.worker.protocols.openai import Compaction
from maxwell.gateway.worker.providers.key_redaction import KeyRedactor
from maxwell.gateway.worker.serving.job_limits import BufferPool, JobLimits
from maxwell.gateway.worker.serving.routes import CHAT, INTERACTIONS, MESSAGES, RESPONSES
from maxwell.gateway.worker.serving.turns import Turns
from support.gateway.session import session

APIS = [CHAT, MESSAGES, RESPONSES, gemini.Generate(), bedrock.Converse(), bedrock.Invoke()]
APIS += [INTERACTIONS]
TEXTS = ["", "x", 'say "hi"\n\t\\', "a/b", "é€😀", "\x01\x7f", '"error":{', "long text " * 5]
NOTABLE = [
    {"type": "image_url", "image_url": {"url": "data:abc"}},
    {"type": "image", "source": {"data": "abc"}},
    {"type": "input_audio"},
    {"type": "document", "source": {"type": "content", "content": [{"type": "input_file"}]}},
    {"audio": {"id": "a"}},
    {"type": "tool_search_output", "tools": [{"type": "code_interpreter"}]},
    {"type": "tool_addition", "tool": {"definition": {"type": "new"}}},
    {"type": "configuration_update", "tools": {"add": [{"definition": {"type": "new"}}]}},
    {"type": "system_input", "added_tools": [{"type": "new"}]},
    {"tools": [{"type": "mcp"}]},
    {"type": "video", "uri": "files/a"},
    {"type": "text", "cache_control": {"ttl": "1h"}},
    {"type": "item_reference", "id": "a"},
    {"id": "b"},
    {"type": "reasoning"},
    {"inline_data": {"mime_type": "image/png", "data": "abc"}},
    {"functionResponse": {"parts": [{"fileData": {"mimeType": "video/mp4"}}]}},
    {"toolResult": {"content": [{"video": {}}]}},
    {"cachePoint": {}},
    {"systemTool": {"name": "search"}},
    {"document": {"source": {"s3Location": {}}}},
    {"input": [1.5, 1e22, -0.0, 10**30]},
]
PLAIN = [{"type": "tool_use", "id": "t", "name": "n", "input": {"a": [1, -20, True, None]}}, "s", 7]


def request_bytes(rng, api):
    def message():
        block = rng.choice(
            NOTABLE if rng.random() < 0.15 else [*PLAIN, {"text": rng.choice(TEXTS)}]
        )
        content = rng.choice([[block], rng.choice(TEXTS)])
        wrapped = {"role": rng.choice(["user", "assistant"]), "content": content, "parts": [block]}
        return wrapped if rng.random() < 0.8 else block

    body = {
        "model": "amazon.nova-pro",
        api.history_key: [message() for _ in range(rng.randint(1, 9))],
    }
    body |= rng.choice([{}, {"anthropic_version": "1"}])
    text = json.dumps(body, ensure_ascii=rng.random() < 0.5, indent=rng.choice([None, 1]))
    for plain, escaped in [("a/b", r"a\/b"), ("image", r"im\u0061ge"), ('"id', r'"\u0069d')]:
        text = text.replace(plain, escaped) if rng.random() < 0.3 else text
    return text.encode()


def parsed_both_ways(api, data):
    history = EncodedHistory.find(data, api.history_key, api.notable_words)
    results = []
    for one in (history, None):
        try:
            results.append(parse_request(api, data, None, one))
        except Refusal:
            results.append(None)
    return results


def bounds(request):
    kinds = set(request.input_kinds)
    return msgspec.structs.replace(request, body={}, history=None, input_kinds=kinds)


def forwarded(request):
    return msgspec.json.decode(msgspec.json.encode(request.body))


@pytest.mark.parametrize("api", APIS, ids=lambda api: type(api).__name__)
def test_encoded_history_gives_the_results_of_a_decoded_one(api):
    rng, undecoded = random.Random(1), 0
    for _ in range(300):
        fast, slow = parsed_both_ways(api, request_bytes(rng, api))
        assert bounds(fast) == bounds(slow)
        assert forwarded(fast) == slow.body
        assert latest_step("chat", fast.body, fast.history) == latest_step("chat", slow.body)
        undecoded += msgspec.Raw in map(type, fast.body[api.history_key])
    assert undecoded > 200


@pytest.mark.parametrize("api", [*APIS, Compaction()], ids=lambda api: type(api).__name__)
def test_cached_settings_give_the_results_of_parsing_them(api):
    rng, cache = random.Random(4), SettingsCache()
    summary = {"type": "compact", "trigger": {"value": 1_400}}
    for settings in (
        {"max_tokens": 5, "stream": True, "service_tier": "flex"},
        {"tools": [{"type": "bash_1"}], "user": "ann"},
        {"context_management": {"edits": [summary], "compact_threshold": 1_400}},
    ):
        for _ in range(40):
            data = json.dumps(json.loads(request_bytes(rng, api)) | settings).encode()
            history = EncodedHistory.find(data, api.history_key, api.notable_words)
            cached, parsed = cache.parse(api, data, None, history), parse_request(api, data)
            assert (bounds(cached), forwarded(cached)) == (bounds(parsed), parsed.body)
            for changed in (cached.body, cached.context):
                changed.clear()


def test_damaged_requests_are_refused_or_never_bounded_lower():
    rng, accepted = random.Random(2), 0
    damage = [b"", b'"', b"\\", b",", b"]", b"}", b"\x00", b"\xff", b"\\ud800", b"01", b"-", b" "]
    for _ in range(3_000):
        data = bytearray(request_bytes(rng, CHAT))
        at = rng.randrange(len(data))
        data[at : at + rng.choice([0, 1, 1, 40])] = rng.choice(damage)
        fast, slow = parsed_both_ways(CHAT, bytes(data))
        assert (fast is None) == (slow is None), data
        if fast is not None:
            accepted += 1
            assert fast.input_tokens >= slow.input_tokens
            assert forwarded(fast) == slow.body
    assert 300 < accepted < 2_700


def test_long_strings_end_where_the_decoder_ends_them():
    rng, valid = random.Random(4), 0
    common, rare = [b"abc", b"d", b"\\n", b'\\"'], [b"\\\\", b"\\u00e9", b"\\", b'"', b"\n", b'","']
    for _ in range(3_000):
        text = b"".join(rng.choices(common + rare, [60] * 4 + [1] * 6, k=rng.randrange(150)))
        fast, slow = parsed_both_ways(CHAT, b'{"model": "m", "messages": ["%b", 1]}' % text)
        assert (fast and bounds(fast)) == (slow and bounds(slow)), text
        if slow is not None:
            assert len(fast.history) == len(slow.body["messages"])
            valid += 1
    assert 1_000 < valid < 2_500


@pytest.mark.parametrize(
    "rest",
    [
        b'"messages": [{"type": "text", "type": "file"}]',
        b'"messages": [{"type": "file", "type": "text"}]',
        b'"messages": [{"type": "file"}], "messages": [{}]',
        b'"messages": [{"type": "file"}], "m\\u0065ssages": [{}]',
        b'"messages": [{}], "max_tokens": 9999, "max_tokens": 1',
    ],
)
def test_provider_cannot_read_duplicate_keys_differently(rest):
    fast, slow = parsed_both_ways(CHAT, b'{"model": "m", %b}' % rest)
    assert msgspec.json.encode(fast.body) == msgspec.json.encode(slow.body)


def test_thousands_of_steps_need_no_child_process(monkeypatch):
    monkeypatch.setattr(large_requests, "offload", None)
    call = {"id": "a", "type": "function", "function": {"name": "read", "arguments": "{}"}}
    step = [{"role": "assistant", "tool_calls": [call]}, {"role": "tool", "content": "ok"}]
    with session(50_000_000) as run:
        assert run.call("chat", maximum=10, messages=step * 3_000).status_code == 200


def test_loop_detection_skips_a_message_that_is_too_dear_to_decode():
    messages = [{"role": "assistant", "content": "a"}, {"content": [[]] * 20_000}]
    fast, _ = parsed_both_ways(CHAT, json.dumps({"model": "m", "messages": messages}).encode())
    assert [fast.history.message(index) for index in (0, 1)] == [messages[0], None]


def test_half_a_character_is_named_as_the_cause():
    with pytest.raises(Refusal, match="half of a surrogate pair"):
        parse_request(CHAT, rb'{"model": "cut \ud83d"}')
    with pytest.raises(Refusal, match="truncated"):
        parse_request(CHAT, rb'{"model": "\ud83d\ude00 \\ud83d"')


def test_longer_history_finds_the_digest_of_its_prefix():
    def digests(length, **options):
        messages = [{"role": "user", "content": str(number)} for number in range(length)]
        data = json.dumps({"model": "m", "messages": messages}).encode()
        return [prefix_digests(r, "messages", **options) for r in parsed_both_ways(CHAT, data)]

    for (earlier,), later in zip(digests(90, count=1), digests(100), strict=True):
        assert later[10] == earlier
        assert len(dict(later)) == 65


def sse(value, name=""):
    text = json.dumps(value, separators=(",", ":"), ensure_ascii=False)
    return (f"event: {name}\n" * bool(name) + f"data: {text}\n\n").encode()


def chat_stream(rng, text):
    def chunk(delta, reason=None, model="a"):
        choices = [{"delta": delta, "finish_reason": reason}]
        padding = "x" * rng.randrange(9)
        return sse({"model": model, "choices": choices, "usage": None, "obfuscation": padding})

    def call(**function):
        return chunk({"tool_calls": [{"function": function}]})

    usage = {"prompt_tokens": 5, "completion_tokens": 9}
    return [
        *(chunk({"content": text()}) for _ in range(9)),
        *(call(name="tool", arguments="{}") for _ in range(2)),
        *(call(arguments=text()) for _ in range(5)),
        *(chunk({"content": text()}, model="b") for _ in range(5)),
        chunk({"content": "."}, "length", "b"),
        sse({"choices": [], "usage": usage}),
        b"data: [DONE]\n\n",
    ]


def messages_stream(rng, text):
    def event(kind, **fields):
        return sse({"type": kind} | fields, kind)

    return [
        event("message_start", message={"usage": {"input_tokens": 5, "output_tokens": 1}}),
        *(event("content_block_delta", delta={"text": text()}) for _ in range(9)),
        event("content_block_start", content_block={"type": "server_tool_use", "name": "search"}),
        *(event("content_block_delta", delta={"partial_json": text()}) for _ in range(9)),
        event("message_delta", delta={"stop_reason": "end_turn"}, usage={"output_tokens": 9}),
        event("message_stop"),
    ]


def responses_stream(rng, text):
    kind, usage = "response.output_text.delta", {"input_tokens": 5, "output_tokens": 9}
    return [
        *(sse({"type": kind, "sequence_number": n, "delta": text()}, kind) for n in range(20)),
        sse({"type": "response.completed", "response": {"usage": usage, "output": []}}),
    ]


def ollama_stream(rng, text):
    lines = [{"created_at": str(n), "message": {"content": text()}} for n in range(20)]
    lines.append({"done": True, "prompt_eval_count": 5, "eval_count": 9})
    return [json.dumps(line).encode() + b"\n" for line in lines]


STREAMS = {
    "chat": (CHAT, chat_stream),
    "messages": (MESSAGES, messages_stream),
    "responses": (RESPONSES, responses_stream),
    "ollama": (ollama.Generate(), ollama_stream),
}


async def read_stream(name, chunks):
    api = STREAMS[name][0]
    await JobLimits(BufferPool(), Turns()).admit(0)
    parsed = parse_request(api, b'{"model": "m", "stream": true, "store": true}')
    now_s = [1.0]
    output = OutputEstimate("openai", may_reason=False, clock=lambda: now_s[0])
    redactor = KeyRedactor(Provider("", {"x-api-key": "secret-key"}, ready=True))
    content_type = "application/x-ndjson" if name == "ollama" else "text/event-stream"
    reader = response_reader.StreamReader(api, parsed, content_type, output, redactor)
    sent = b"".join([await reader.feed(chunk) for chunk in chunks]) + await reader.finish()
    state, now_s[0] = reader.state, 9.0
    events = stream_parser.splitter_for(content_type).feed(sent)
    return (
        [stream_parser.event_data(event) or event.strip() for event in events],
        api.read_usage(parsed, state.response),
        (state.finished, state.complete, state.failed, bool(state.unreported_bytes)),
        (state.reply.tools, output.tokens(), output.searches(), state.has_content),
        state.reply.digest,
    )


@pytest.mark.parametrize("name", STREAMS)
def test_any_split_of_a_stream_gives_the_result_of_decoding_every_event(name, monkeypatch):
    rng, decoded, event_data = random.Random(3), [], stream_parser.UsageTracker.process_event
    error = sse({"error": {"message": "bad secret-key"}})
    total = 0

    def counting(self, event, *rest):
        decoded.append(event)
        return event_data(self, event, *rest)

    async def compare():
        nonlocal total
        events = STREAMS[name][1](rng, lambda: rng.choice([*TEXTS, "secret-key"]))
        events = events[: rng.choice([None, rng.randrange(len(events))])]
        noise = [
            b"",
            b": ping\n\n",
            error,
            b'data: {"content":"\\x"}\n\n',
            b'data: {"text":"\xff"}\n\n',
        ]
        events.insert(rng.randrange(len(events) + 1), rng.choice(noise) * (name != "ollama"))
        stream = b"".join(events)
        cuts = rng.sample(range(len(stream) + 1), rng.randrange(min(60, len(stream) + 1)))
        chunks = [stream[a:b] for a, b in pairwise([0, *sorted(cuts), len(stream)])]
        with monkeypatch.context() as patch:
            patch.setattr(response_reader, "template_of", lambda *_: None)
            expected = await read_stream(name, events)
        with monkeypatch.context() as patch:
            patch.setattr(stream_parser.UsageTracker, "process_event", counting)
            assert await read_stream(name, chunks) == expected
            assert await read_stream(name, events) == expected
        total += 2 * len(events)

    async def repeat():
        for _ in range(100):
            await compare()

    asyncio.run(repeat())
    assert len(decoded) < total * 0.7


@pytest.mark.parametrize("api", ["chat", "messages", "responses", "gemini"])
def test_long_history_and_streamed_reply_are_billed_as_invoiced(api):
    with session(5_000_000) as run:
        response = run.call(api, 'é "quoted"\n' * 4_000, 1_000, stream=True)
        assert response.status_code == 200
        run.run.close()
        assert run.billed_microusd == run.invoice.total_microusd > 0
