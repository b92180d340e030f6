"""Header filtering and size-limited body reads for proxied requests."""

from __future__ import annotations

import asyncio
import re
from io import BytesIO
from typing import TYPE_CHECKING, Final

from multidict import CIMultiDict

from maxwell.gateway.shared.environment import KEY_PREFIX
from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.parsing.content_encoding import BodyDecoder
from maxwell.gateway.worker.serving.client_response import ClientResponse
from maxwell.gateway.worker.serving.client_timeouts import is_codex
from maxwell.gateway.worker.serving.job_limits import hold_bytes

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell.gateway.worker.http_client.response import Response
    from maxwell.gateway.worker.providers.key_redaction import KeyRedactor
    from maxwell.gateway.worker.serving.request_parser import Request

BODY_BYTES_MAX: Final = 64 << 20
"""Body size limit. Providers accept 32 to 50 MB."""
_HOP_BY_HOP: Final = frozenset(
    {
        "connection",
        "content-encoding",
        "content-length",
        "host",
        "keep-alive",
        "proxy-authenticate",
        "proxy-authorization",
        "proxy-connection",
        "te",
        "trailer",
        "transfer-encoding",
        "upgrade",
    }
)
"""Headers that are hop-by-hop or that the gateway regenerates."""
KEY_HEADERS: Final = ("x-api-key", "api-key", "x-goog-api-key", "authorization")
_CONVERSATION_HEADER: Final = "x-maxwell-conversation"
_CONVERSATION_LENGTH_MAX: Final = 128
_STRIPPED_REQUEST_HEADERS: Final = _HOP_BY_HOP.union(
    {"accept-encoding", "cookie", "expect", _CONVERSATION_HEADER}
)
_STRIPPED_RESPONSE_HEADERS: Final = _HOP_BY_HOP.union(
    {"alt-svc", "date", "server", "set-cookie", "strict-transport-security"}
)
_TRACEPARENT: Final = re.compile(
    r"((?!ff)[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2})(-[^,]*)?"
)
"""Only later versions than 00 may have further fields."""


def upstream_headers(
    headers: Mapping[str, str], provider_headers: Mapping[str, str], *, forwards_credentials: bool
) -> CIMultiDict[str]:
    """Returns a client's headers with the gateway key replaced by the provider's API key.

    With `forwards_credentials`, a credential that the client obtained itself is forwarded.
    """
    forwarded: CIMultiDict[str] = CIMultiDict()
    keys = () if forwards_credentials else KEY_HEADERS
    for name, value in headers.items():
        lower = name.lower()
        if not (lower in _STRIPPED_REQUEST_HEADERS or lower in keys or KEY_PREFIX in value):
            forwarded.add(name, value)
    for name in provider_headers:
        forwarded.popall(name, None)
    forwarded.update(provider_headers)
    # Disable compression so that usage can be parsed directly.
    forwarded["Accept-Encoding"] = "identity"
    return forwarded


def traceparent(request: Request) -> str:
    """Returns the request's W3C trace context; empty unless it has exactly one valid header."""
    if "traceparent" not in request.headers:
        return ""
    match = _TRACEPARENT.fullmatch(",".join(request.headers.getall("traceparent")))
    return match[1] if match and not (match[2] and match[1].startswith("00")) else ""


def conversation_name(request: Request) -> str:
    """Returns the name that a request gives its conversation, if any.

    Raises:
        Refusal: the name is invalid. Shortening it could join two conversations.
    """
    name = request.headers.get(_CONVERSATION_HEADER, "").strip()
    if len(name) > _CONVERSATION_LENGTH_MAX or not name.isprintable():
        rule = f"at most {_CONVERSATION_LENGTH_MAX} printable characters"
        raise Refusal("request", f"the header {_CONVERSATION_HEADER} must have {rule}")
    return name


def client_headers(response: Response, redactor: KeyRedactor) -> CIMultiDict[str]:
    """Returns a provider's response headers, without its key or connection-specific headers."""
    return CIMultiDict(
        (name, redactor.text(value))
        for name, value in response.headers.items()
        if name.lower() not in _STRIPPED_RESPONSE_HEADERS
    )


async def read_request(request: Request) -> bytes:
    """Reads the client's request body into memory, and decompresses it.

    Raises:
        Refusal: the body cannot be decoded or exceeds 64 MiB, or the job has too much data
            buffered.
    """
    body, received_bytes = BytesIO(), 0
    decoder = BodyDecoder(", ".join(request.headers.getall("Content-Encoding", ())))
    while request.unread or not request.is_complete:
        chunk = await request.writer.read(request)
        received_bytes += len(chunk)
        for number, piece in enumerate(decoder.feed(chunk)):
            if body.tell():
                body.write(piece)
            else:  # A body that has no further piece is not copied.
                body = BytesIO(piece)
                body.seek(len(piece))
            if max(body.tell(), received_bytes) > BODY_BYTES_MAX:
                raise Refusal("size", f"the request is larger than {BODY_BYTES_MAX >> 20} MiB")
            if not hold_bytes(len(piece), is_request=True):
                raise Refusal(
                    "busy", "too many large requests are in progress; send fewer at a time"
                )
            if number:
                await asyncio.sleep(0)
    decoder.finish()
    return body.getvalue()


async def read_response(response: Response) -> bytes:
    """Reads the provider's response body into memory.

    Raises:
        Refusal: the body exceeds 64 MiB, or the job has too much data buffered.
    """
    body = BytesIO()
    async for chunk in response.chunks():
        body.write(chunk)
        if body.tell() > BODY_BYTES_MAX:
            raise Refusal(
                "unreachable", f"the provider's response is larger than {BODY_BYTES_MAX >> 20} MiB"
            )
        if not hold_bytes(len(chunk)):
            raise Refusal("unreachable", "too many large responses are in progress")
    return body.getvalue()


def relayed_response(response: Response, body: bytes, redactor: KeyRedactor) -> ClientResponse:
    body = redactor.body(body, is_error=response.status >= 300)
    return ClientResponse(response.status, body, client_headers(response, redactor))


def refusal_response(request: Request, refusal: Refusal, protocol: str) -> ClientResponse:
    """Builds an SDK-compatible error response that disables retries for permanent errors."""
    headers = {} if refusal.may_retry else {"x-should-retry": "false"}
    if wait_ms := refusal.retry_after_ms:
        headers = {"retry-after": str(-(-wait_ms // 1_000)), "retry-after-ms": str(wait_ms)}
    # Codex ignores that header and retries a 402, but not a 400.
    return ClientResponse(
        status=400 if is_codex(request.headers) and refusal.status == 402 else refusal.status,
        body=refusal.body(protocol),
        headers=headers | {"Content-Type": "application/json"},
    )
