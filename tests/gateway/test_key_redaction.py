"""The provider's key does not reach a job through an error or a header."""

import html
import json
import struct
import zlib
from urllib.parse import quote

import pytest
from botocore.eventstream import EventStreamBuffer
from hypothesis import given, settings
from hypothesis import strategies as st

from maxwell.gateway.shared.billing_ipc import Provider
from maxwell.gateway.worker.providers.key_redaction import KeyRedactor
from support.gateway.session import session
from support.provider import KEYS, openai_api, server
from support.provider.request import Stream, data_event

KEY = KEYS["openai"]
ERROR = {"error": {"message": f"api_key:{KEY} is suspended"}}


def redactor_of(key):
    return KeyRedactor(Provider("", {"Authorization": f"Bearer {key}"}, True))


@pytest.mark.parametrize(
    ("status", "answer"),
    [
        (403, {"detail": KEY}),
        (307, {}),
        (200, ERROR),
        (200, Stream([data_event(ERROR)])),
        (200, Stream([f"event: error\ndata: {KEY}\n\n"])),
        (200, Stream([data_event(ERROR).strip()])),
    ],
)
@pytest.mark.parametrize("path", ["/chat/completions", "/conversations"])
def test_errors_and_headers_are_redacted(monkeypatch, status, answer, path):
    def route(request):
        request.status = status
        return answer

    def end_headers(handler, end=server.Handler.end_headers):
        handler.send_header("location", f"/{'x' * 190}{KEY}")
        end(handler)

    monkeypatch.setitem(openai_api.ROUTES, path, route)
    monkeypatch.setattr(server.Handler, "end_headers", end_headers)
    with session() as s:
        response = s.http.post(f"/openai/v1{path}", json={"model": "gpt-4o", "messages": []})
    relayed = f"{response.headers.multi_items()}{response.text}{s.steps}"
    assert KEY[:8] not in relayed
    assert "*" * 8 in relayed


def test_reply_and_placeholder_key_are_left_alone():
    reply = json.dumps({"content": json.dumps(ERROR)}).encode()
    assert redactor_of(KEY).body(reply) == reply
    assert redactor_of("ollama").text("run ollama pull") == "run ollama pull"


@settings(max_examples=60, derandomize=True)
@given(st.text(st.characters(min_codepoint=33, max_codepoint=126), max_size=12))
def test_key_is_found_however_it_is_escaped(middle):
    key = f"secret{middle}tail"
    escaped = json.dumps(key)[1:-1]
    spellings = [key, quote(key, safe=""), escaped, escaped.replace("/", "\\/")]
    spellings += [key.replace("=", "\\u003D"), json.dumps(escaped)[1:-1]]
    if not set(middle) & set('<>&"'):
        spellings.append(html.escape(key))
    for spelling in spellings:
        assert redactor_of(key).text(f"({spelling})") == f"({'*' * len(spelling)})"


def test_redacted_aws_message_has_a_valid_checksum():
    header, payload = b"\x0f:exception-type\x07\x00\x01x", json.dumps({"message": KEY}).encode()
    prelude = struct.pack(">II", 16 + len(header) + len(payload), len(header))
    message = prelude + zlib.crc32(prelude).to_bytes(4) + header + payload
    stream = EventStreamBuffer()
    stream.add_data(redactor_of(KEY).body(message + zlib.crc32(message).to_bytes(4)))
    assert json.loads(next(stream).payload) == {"message": "*" * len(KEY)}
