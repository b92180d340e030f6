"""A mock provider that streams one token per event over TLS, with little CPU time.

`python -m harness.streaming_provider LISTENER CERTIFICATE KEY`

A marker in the prompt, `[mock INPUT OUTPUT GAP_MS]`, sets the usage and the pace, so that it parses
no JSON. A gap of 0 selects a whole response. Each streamed token is the time at which it was sent.
"""

from __future__ import annotations

import asyncio
import json
import re
import socket
import ssl
import sys
import time
from typing import Final

MODELS: Final = {"openai": "gpt-4.1", "anthropic": "claude-sonnet-4-5"}
STAMP: Final = re.compile(rb"@(\d+)")
"""Matches a token: `time.monotonic` in microseconds."""
_TOKEN: Final = "@%d"
_TICK_S: Final = 0.002


def dumps(value: object) -> bytes:
    """Returns compact JSON."""
    return json.dumps(value, separators=(",", ":")).encode()


def _chat(read: int, written: int, *, has_usage: bool) -> tuple[bytes, bytes, bytes, bytes]:
    """Returns a whole response, and a stream's first, repeated and last events."""
    usage = {"prompt_tokens": read, "completion_tokens": written, "total_tokens": read + written}
    base = {"id": "chatcmpl-" + "a" * 29, "object": "chat.completion.chunk", "created": 1}
    base |= {"model": MODELS["openai"], "service_tier": "default", "system_fingerprint": "fp_01234"}

    def event(delta: dict[str, str], reason: str | None = None) -> bytes:
        choice = {"index": 0, "delta": delta, "logprobs": None, "finish_reason": reason}
        return b"data: %b\n\n" % dumps(base | {"choices": [choice]} | nothing)

    nothing = {"usage": None} if has_usage else {}
    message = {"role": "assistant", "content": " qzx" * written}
    choice = {"index": 0, "message": message, "finish_reason": "stop"}
    last = b"data: %b\n\n" % dumps(base | {"choices": [], "usage": usage}) * has_usage
    return (
        dumps(base | {"object": "chat.completion", "usage": usage, "choices": [choice]}),
        event({"role": "assistant", "content": ""}),
        event({"content": _TOKEN}),
        event({}, "stop") + last + b"data: [DONE]\n\n",
    )


def _messages(read: int, written: int) -> tuple[bytes, bytes, bytes, bytes]:
    def event(kind: str, **fields: object) -> bytes:
        return b"event: %b\ndata: %b\n\n" % (kind.encode(), dumps({"type": kind} | fields))

    base = {"id": "msg_" + "a" * 24, "type": "message", "role": "assistant"}
    base |= {"model": MODELS["anthropic"]}
    start = base | {"content": [], "usage": {"input_tokens": read, "output_tokens": 1}}
    whole = base | {"content": [{"type": "text", "text": " qzx" * written}]}
    whole |= {"stop_reason": "end_turn", "usage": {"input_tokens": read, "output_tokens": written}}
    return (
        dumps(whole),
        event("message_start", message=start)
        + event("content_block_start", index=0, content_block={"type": "text", "text": ""}),
        event("content_block_delta", index=0, delta={"type": "text_delta", "text": _TOKEN}),
        event("content_block_stop", index=0)
        + event(
            "message_delta", delta={"stop_reason": "end_turn"}, usage={"output_tokens": written}
        )
        + event("message_stop"),
    )


def _chunk(data: bytes) -> bytes:
    return b"%x\r\n%b\r\n" % (len(data), data)


class _Connection(asyncio.Protocol):
    transport: asyncio.Transport

    def __init__(self, due: dict[_Connection, float]) -> None:
        self._due = due
        self._buffer = bytearray()
        self._token = self._last = b""
        self._left, self._gap_s = 0, 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport  # pyright: ignore[reportAttributeAccessIssue]

    def connection_lost(self, exc: Exception | None) -> None:
        self._due.pop(self, None)

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        if (end := self._buffer.find(b"\r\n\r\n")) < 0:
            return
        head = bytes(self._buffer[:end]).lower()
        if len(self._buffer) < end + 4 + int(re.findall(rb"content-length: *(\d+)", head)[0]):
            return
        body, self._buffer = self._buffer, bytearray()
        marker = re.search(rb"\[mock (\d+) (\d+) (\d+)\]", body)
        assert marker is not None
        read, self._left, gap_ms = map(int, marker.groups())
        if b"/messages" in head.partition(b"\r\n")[0]:
            whole, first, self._token, self._last = _messages(read, self._left)
        else:
            replies = _chat(read, self._left, has_usage=b'"include_usage"' in body)
            whole, first, self._token, self._last = replies
        start = b"HTTP/1.1 200 OK\r\ncontent-type: "
        if not gap_ms:
            headers = b"application/json\r\ncontent-length: %d\r\n\r\n" % len(whole)
            self.transport.write(start + headers + whole)
            return
        headers = b"text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n"
        self.transport.write(start + headers + _chunk(first))
        self._gap_s = gap_ms / 1e3
        self._due[self] = time.monotonic() + self._gap_s

    def send_due(self, now: float) -> None:
        count = min(self._left, 1 + int((now - self._due[self]) / self._gap_s))
        self._left -= count
        self._due[self] += count * self._gap_s
        data = _chunk(self._token % (time.monotonic() * 1e6)) * count
        if not self._left:
            data += _chunk(self._last) + b"0\r\n\r\n"
            del self._due[self]
        self.transport.write(data)


async def _serve(listener: int, certificate: str, key: str) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificate, key)
    due: dict[_Connection, float] = {}
    await asyncio.get_running_loop().create_server(
        lambda: _Connection(due), sock=socket.socket(fileno=listener), ssl=context, backlog=4_096
    )
    while True:
        await asyncio.sleep(_TICK_S if due else 5 * _TICK_S)
        now = time.monotonic()
        for connection in [connection for connection, at in due.items() if at <= now]:
            connection.send_due(now)


if __name__ == "__main__":
    asyncio.run(_serve(int(sys.argv[1]), *sys.argv[2:]))
