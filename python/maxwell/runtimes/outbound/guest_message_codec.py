"""Parses guests' outbound requests and encodes the responses.

A request uses HTTP-like text, with an absolute URL on the first line:

    POST https://api.example.com/v1/chat
    content-type: application/json

    {"prompt": "..."}

A response has a status line such as `200 OK`, headers, an empty line and the body.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.runtimes.outbound.errors import EINVAL, OutboundError
from maxwell.util.url_parser import InvalidUrl, Target, parse_target

if TYPE_CHECKING:
    from collections.abc import Mapping

_TOKEN: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")
"""A method or a header's name (RFC 9110 §5.6.2)."""
VALUE: Final = re.compile(r"[\t\x20-\x7e\x80-\xff]*")
"""A header value. Control characters are excluded to prevent injection (RFC 9110 §5.5)."""
_HEAD_END: Final = re.compile(rb"\r?\n\r?\n")
_HOP_HEADERS: Final = frozenset(
    {
        "connection",
        "keep-alive",
        "proxy-connection",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    }
)
"""Hop-by-hop headers, removed from responses before the guest sees them."""
_RESERVED_HEADERS: Final = _HOP_HEADERS | {
    "content-length",
    "expect",
    "host",
    "proxy-authorization",
}
"""Request headers that guests cannot set, because they are hop-by-hop or set by the broker."""
RESPONSE_HEAD_BYTES_MAX: Final = 16 << 10


class Request(msgspec.Struct, frozen=True):
    """A parsed HTTP request from a Wasm workload."""

    method: str
    target: Target
    headers: tuple[tuple[str, str], ...]
    body: bytes


def parse_request(data: bytes) -> Request:
    """Parses a Wasm workload's HTTP request: a `METHOD URL` line, headers and a body.

    Raises:
        OutboundError: EINVAL, with the reason.
    """
    end = _HEAD_END.search(data)
    head, body = (data[: end.start()], data[end.end() :]) if end else (data.rstrip(b"\r\n"), b"")
    first, *lines = head.decode("latin-1").replace("\r\n", "\n").split("\n")
    method, _, url = first.partition(" ")
    if not _TOKEN.fullmatch(method):
        raise OutboundError(EINVAL, "the first line is METHOD URL")
    headers: list[tuple[str, str]] = []
    for line in lines:
        name, colon, value = line.partition(":")
        value = value.strip(" \t")
        if not colon or not _TOKEN.fullmatch(name) or not VALUE.fullmatch(value):
            raise OutboundError(EINVAL, f"a header is name: value, not {line[:40]!r}")
        if name.lower() in _RESERVED_HEADERS:
            raise OutboundError(EINVAL, f"the header {name.lower()} is the broker's")
        headers.append((name.lower(), value))
    return Request(method.upper(), request_target(url), tuple(headers), body)


def request_target(url: str) -> Target:
    """Parses a URL, raising `OutboundError` with EINVAL if it is invalid."""
    try:
        return parse_target(url)
    except InvalidUrl as error:
        raise OutboundError(EINVAL, str(error)) from error


def encode_response(status: int, reason: str, headers: Mapping[str, str], body: bytes) -> bytes:
    """Encodes a response for the guest, dropping headers beyond 16 KiB.

    A chunked body is already reassembled, so it is given a Content-Length (RFC 9112 §7.1.3).
    """
    head = [f"{status} {reason[:200]}".rstrip()]
    size = len(head[0])
    received = [(name.lower(), value) for name, value in headers.items()]
    connection_options = (
        ",".join(value for name, value in received if name == "connection").lower().split(",")
    )
    hidden = _HOP_HEADERS | {name.strip() for name in connection_options}
    forwarded = [(name, value) for name, value in received if name not in hidden]
    if body and any(name == "transfer-encoding" for name, _ in received):
        forwarded = [(name, value) for name, value in forwarded if name != "content-length"]
        forwarded.insert(0, ("content-length", str(len(body))))
    for name, value in forwarded:
        line = f"{name}: {value}"
        size += len(line) + 1
        if size > RESPONSE_HEAD_BYTES_MAX:
            break
        head.append(line)
    return "\n".join(head).encode("latin-1", "replace") + b"\n\n" + body
