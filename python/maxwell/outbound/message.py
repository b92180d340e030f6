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
from urllib.parse import SplitResult, urlsplit

import msgspec

from maxwell.outbound.errors import EINVAL, OutboundError

if TYPE_CHECKING:
    from collections.abc import Mapping

_TOKEN: Final = re.compile(r"[A-Za-z0-9!#$%&'*+.^_`|~-]+")
"""A method or a header's name (RFC 9110 §5.6.2)."""
VALUE: Final = re.compile(r"[\t\x20-\x7e\x80-\xff]*")
"""A header value. Control characters are excluded to prevent injection (RFC 9110 §5.5)."""
_URL: Final = re.compile(r"[\x21-\x7e]+")
_HEAD_END: Final = re.compile(rb"\r?\n\r?\n")
_DEFAULT_PORTS: Final = {"http": 80, "https": 443}
_RESERVED_HEADERS: Final = frozenset(
    {
        "connection",
        "content-length",
        "expect",
        "host",
        "keep-alive",
        "proxy-authorization",
        "proxy-connection",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    }
)
"""Request headers that guests cannot set, because they are hop-by-hop or set by the broker."""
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
RESPONSE_HEAD_BYTES_MAX: Final = 16 << 10


class Target(msgspec.Struct, frozen=True):
    """A parsed request URL."""

    scheme: str
    host: str
    port: int
    path: str
    """Path and query string as sent on the wire."""

    @property
    def authority(self) -> str:
        """The host, plus the port if it is not the scheme's default (RFC 9110 §7.2)."""
        port = "" if self.port == _DEFAULT_PORTS[self.scheme] else f":{self.port}"
        return (f"[{self.host}]" if ":" in self.host else self.host) + port

    @property
    def display_url(self) -> str:
        """The URL without its query, which may hold secrets."""
        return f"{self.scheme}://{self.authority}{self.path.partition('?')[0]}"


class Request(msgspec.Struct, frozen=True):
    """A parsed guest request."""

    method: str
    target: Target
    headers: tuple[tuple[str, str], ...]
    body: bytes


def parse_target(url: str) -> Target:
    """Parses a URL strictly, rejecting forms that parsers could interpret differently.

    Raises:
        Refused: EINVAL, with the reason.
    """
    if not _URL.fullmatch(url) or "\\" in url or "#" in url:
        raise OutboundError(EINVAL, "not a URL of printable ASCII without backslash and fragment")
    try:
        parts: SplitResult = urlsplit(url)
        port = parts.port
        host = parts.hostname
    except ValueError as error:
        raise OutboundError(EINVAL, f"not a URL: {error}") from error
    if parts.scheme not in _DEFAULT_PORTS:
        raise OutboundError(EINVAL, "not an http or https URL")
    if not host or "@" in parts.netloc or "%" in parts.netloc:
        raise OutboundError(EINVAL, "a URL names one host, without user and password")
    path = parts.path or "/"
    # Reject dot segments and encoded slashes, which a server may normalize before routing.
    segments = re.sub(r"%2e", ".", path, flags=re.IGNORECASE).split("/")
    if ".." in segments or "." in segments or re.search(r"%(2f|5c)", path, flags=re.IGNORECASE):
        raise OutboundError(EINVAL, "a path without . and .. and without encoded slashes")
    query = f"?{parts.query}" if parts.query else ""
    return Target(
        scheme=parts.scheme,
        host=host.rstrip(".").lower(),
        port=_DEFAULT_PORTS[parts.scheme] if port is None else port,
        path=path + query,
    )


def parse_request(data: bytes) -> Request:
    """Reads a request.

    Raises:
        Refused: EINVAL, with the reason.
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
    return Request(method.upper(), parse_target(url), tuple(headers), body)


def encode_response(status: int, reason: str, headers: Mapping[str, str], body: bytes) -> bytes:
    """Encodes a response for the guest, dropping headers beyond 16 KiB.

    A chunked body is already reassembled, so it is given a Content-Length (RFC 9112 §7.1.3).
    """
    head = [f"{status} {reason[:200]}".rstrip()]
    size = len(head[0])
    given = [(name.lower(), value) for name, value in headers.items()]
    connection_options = (
        ",".join(value for name, value in given if name == "connection").lower().split(",")
    )
    hidden = _HOP_HEADERS | {name.strip() for name in connection_options}
    forwarded = [(name, value) for name, value in given if name not in hidden]
    if body and any(name == "transfer-encoding" for name, _ in given):
        forwarded = [(name, value) for name, value in forwarded if name != "content-length"]
        forwarded.insert(0, ("content-length", str(len(body))))
    for name, value in forwarded:
        line = f"{name}: {value}"
        size += len(line) + 1
        if size > RESPONSE_HEAD_BYTES_MAX:
            break
        head.append(line)
    return "\n".join(head).encode("latin-1", "replace") + b"\n\n" + body
