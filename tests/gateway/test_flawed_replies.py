"""A flawed reply costs the usage that it states, or else an estimate from what it shows."""

import json
import struct
import sys
from random import Random

import pytest

from maxwell.gateway.worker.parsing.reply_json import decode_reply
from maxwell.gateway.worker.parsing.stream_parser import event_data
from support.gateway.scripted_provider import scripted
from support.gateway.session import session

pytestmark = pytest.mark.slow

LIMIT_MICROUSD = 20_000_000
MESSAGES = [{"role": "user", "content": "hi"}]
CHAT_PATH = "/v1/chat/completions"
CHAT_USAGE = {"prompt_tokens": 1_000, "completion_tokens": 100}
CLAUDE_USAGE = {"input_tokens": 1_000, "output_tokens": 100}
STREAM = {"content-type": "text/event-stream"}
STREAMS = pytest.mark.parametrize("stream", [False, True])
FLAWS = {
    "high surrogate": rb'"ok \ud83d"',
    "low surrogate": rb'"\ude00 \\ud83d"',
    "cut UTF-8": b'"ok \xf0\x9f"',
    "Latin-1": b'"caf\xe9"',
    "control character": b'"a\tb\x00"',
    "NaN": b"[NaN, Infinity, -Infinity]",
    "large numbers": b"[1e999, %b]" % (b"9" * 5_000),
    "deep": b'[{"a":' * 3_000 + b'"]}"' + b"}]" * 3_000,
    "large": b'"%b\xf0"' % (b"x" * (3 << 20)),
}


def completion(text="42", *, stream=False, finish="stop", **fields):
    choice = {"delta" if stream else "message": {"content": text}, "finish_reason": finish}
    return {"choices": [choice], **fields}


def encode(reply, *, stream=False):
    data = json.dumps(reply).encode()
    return b"data: %b\n\ndata: [DONE]\n\n" % data if stream else data


def bill_of(data, *, path=CHAT_PATH, status=200, headers=None, **fields):
    """Returns the bill of one call under a hard limit, and the client's response."""
    body = {"model": "gpt-4.1", "messages": MESSAGES, "service_tier": "default"} | fields
    name = "anthropic" if path == "/v1/messages" else "openai"
    with scripted(LIMIT_MICROUSD) as (provider, run):
        provider.reply(path, [data], status, STREAM if body.get("stream") else headers)
        response = run.http().post(f"/{name}{path}", json=body)
        (bill,) = run.close()
    return bill, response


@STREAMS
@pytest.mark.parametrize("flaw", FLAWS)
def test_flawed_json_costs_its_stated_usage(flaw, stream):
    reply = completion("FLAW", stream=stream, usage=CHAT_USAGE)
    data = encode(reply, stream=stream).replace(b'"FLAW"', FLAWS[flaw])
    bill, response = bill_of(data, stream=stream, stream_options={"include_usage": True})
    assert (bill.cost_microusd, bill.reserve_charged, bill.failed) == (2_800, 0, 0)
    assert response.content == data


@pytest.mark.parametrize("below_limit", range(0, 40, 8))
def test_arguments_nested_close_to_the_recursion_limit_cost_the_stated_usage(below_limit):
    depth = sys.getrecursionlimit() - below_limit
    block = {"type": "tool_use", "id": "t", "name": "f", "input": {"a": "FLAW"}}
    data = encode({"type": "message", "content": [block], "usage": CLAUDE_USAGE})
    data = data.replace(b'"FLAW"', b"[" * depth + b"]" * depth)
    bill, response = bill_of(data, path="/v1/messages", model="claude-haiku-4-5", max_tokens=9_000)
    assert (bill.cost_microusd, response.content) == (1_500, data)


def test_flawed_json_is_read_in_a_bedrock_stream():
    header, payload = b"\x0b:event-type\x07\x00\x08metadata", rb'{"a": "\ud83d"}'
    prelude = struct.pack(">III", 16 + len(header + payload), len(header), 0)
    message = prelude + header + payload + bytes(4)
    assert event_data(message) == {"metadata": {"a": "?"}}


def test_byte_order_mark_and_counts_with_a_decimal_point_are_read():
    usage = {key: float(count) for key, count in CHAT_USAGE.items()}
    bill, _ = bill_of(b"\xef\xbb\xbf" + encode(completion(usage=usage)))
    assert (bill.cost_microusd, bill.reserve_charged) == (2_800, 0)


def test_damaged_json_decodes_to_valid_json_or_to_nothing():
    random = Random(0)
    pieces = [*(flaw[:300] for flaw in FLAWS.values()), b"\\", b'"', b"]" * 70, b"[" * 70, b","]
    for _ in range(2_000):
        data = bytearray(encode(completion(usage=CHAT_USAGE)))
        for _ in range(random.randint(1, 3)):
            start = random.randrange(len(data))
            data[start : start + random.randrange(5)] = random.choice(pieces)
        json.dumps(decode_reply(bytes(data)), allow_nan=False, ensure_ascii=False).encode()


@STREAMS
@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"usage": None},
        {"usage": {}},
        {"usage": "none"},
        {"usage": dict.fromkeys(CHAT_USAGE, 0)},
        {"usage": dict.fromkeys(CHAT_USAGE, -1)},
        {"usage": dict.fromkeys(CHAT_USAGE)},
    ],
    ids=str,
)
def test_reply_without_usable_usage_costs_a_token_for_each_byte(fields, stream):
    reply = completion("1 " * 500, stream=stream, **fields)
    bill, _ = bill_of(encode(reply, stream=stream), stream=stream)
    assert (bill.reserve_charged, bill.failed, bill.estimated) == (1, 0, 0)
    assert 8_000 < bill.cost_microusd == bill.unconfirmed_microusd < 8_500


@STREAMS
@pytest.mark.parametrize("api", ["chat", "responses", "messages", "gemini", "interactions"])
def test_estimate_covers_the_invoice_far_below_the_reservation(api, stream):
    with session(LIMIT_MICROUSD, omit_usage=True, output_tokens=300) as s:
        s.call(api, maximum=16_000, stream=stream)
    reserved = s.steps[0].amount.cost_microusd
    assert s.invoice.total_microusd <= s.billed_microusd < reserved / 2


def test_choices_share_the_text_of_a_reply():
    bill, _ = bill_of(encode({"choices": completion("1 " * 500)["choices"] * 8}), n=8)
    assert 64_000 < bill.cost_microusd < 65_000


def test_hidden_reasoning_that_reached_the_maximum_costs_all_of_it():
    reply = encode(completion(finish="length"))
    bill, _ = bill_of(reply, model="gpt-5", max_completion_tokens=50_000)
    assert bill.cost_microusd > 500_000


@pytest.mark.parametrize("searches", [0, 3])
def test_reply_without_usage_costs_the_searches_that_it_shows(searches):
    message = {"type": "message", "content": [{"type": "output_text", "text": "42"}]}
    reply = encode({"output": [*[{"type": "web_search_call"}] * searches, message]})
    bill, _ = bill_of(reply, path="/v1/responses", input="hi", tools=[{"type": "web_search"}])
    assert bill.cost_microusd > searches * 10_000
    assert searches or bill.cost_microusd < 30_000


@pytest.mark.parametrize(("status", "is_charged"), [(200, True), (400, False)])
def test_reply_in_an_unsupported_encoding_costs_no_worst_case(status, is_charged):
    bill, response = bill_of(b"\x0b\x01", status=status, headers={"content-encoding": "br"})
    assert response.status_code == 502
    assert bool(bill.cost_microusd) == is_charged
    assert bill.cost_microusd < 131_072  # Half of the worst case.


@STREAMS
def test_tool_schemas_that_a_reply_repeats_are_not_its_output(stream):
    schema = {"properties": {"args": {"type": "string", "description": "x" * 30_000}}}
    tools = [{"type": "function", "name": "run", "parameters": schema}]
    message = {"type": "message", "content": [{"type": "output_text", "text": "42"}]}
    reply = {"object": "response", "output": [message], "tools": tools}
    data = encode({"type": "response.completed", "response": reply} if stream else reply)
    data = b"data: %b\n\n" % data if stream else data
    bill, _ = bill_of(data, path="/v1/responses", input="hi", tools=tools, stream=stream)
    assert bill.cost_microusd < 60_000  # The schema as output would cost 0.24 USD.


def test_field_mask_cannot_hide_the_usage_of_a_reply():
    path = "/v1beta/models/gemini-2.5-flash:generateContent"
    mask = "candidates.content"
    with scripted(LIMIT_MICROUSD) as (provider, run):
        run.http().post(
            f"/gemini{path}?fields={mask}&$fields={mask}&alt=json",
            headers={"X-Goog-FieldMask": mask},
            json={"contents": [{"parts": [{"text": "hi"}]}]},
        )
    (sent,) = (seen for seen in provider.seen if seen.target.startswith(path))
    assert sent.target == f"{path}?alt=json"
    assert "x-goog-fieldmask" not in sent.headers
