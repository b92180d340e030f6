"""Forwards requests that the gateway does not price: free ones, and uncounted ones.

A *free* endpoint needs no reservation. One that is neither free nor billed `is_other`. Its cost is
unknown, so `uncounted_requests` decides who may use it, and lists the request as *uncounted*.
Adding items to a stored conversation is free, but a later call that names the conversation pays for
them as input. Their size in tokens is therefore tracked, for `CallBounds`.
"""

from __future__ import annotations

import re
from contextlib import closing, nullcontext, suppress
from typing import TYPE_CHECKING, Final
from urllib.parse import urljoin

import msgspec

from maxwell.gateway.shared.environment import KEY_PREFIX
from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.shared.providers import GEMINI
from maxwell.gateway.worker.calls.hosted_features import unbounded_error
from maxwell.gateway.worker.http_client.errors import ProviderError
from maxwell.gateway.worker.objects.created import created_id
from maxwell.gateway.worker.parsing.large_requests import request_object
from maxwell.gateway.worker.parsing.model_request import parse_request
from maxwell.gateway.worker.parsing.offload import offload_if_large
from maxwell.gateway.worker.serving.client_response import ClientResponse
from maxwell.gateway.worker.serving.client_stream import ClientStream
from maxwell.gateway.worker.serving.http_helpers import (
    client_headers,
    read_response,
    relayed_response,
)
from maxwell.gateway.worker.serving.routes import RESPONSES, Route

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from maxwell.gateway.worker.http_client.response import Response
    from maxwell.gateway.worker.providers.upstream import Upstream
    from maxwell.gateway.worker.serving.request_parser import Request

_UPLOAD_URL: Final = "X-Goog-Upload-URL"
_URL_HEADERS: Final = ("Location", "Operation-Location")
_RESULTS_URL: Final = re.compile(rb'("results_url"\s*:\s*")([\w:/.%-]+)')
"""Anthropic's SDKs fetch a batch's results from this URL, with the gateway's key."""
_WHOLE_BYTES_MAX: Final = 1 << 20
"""A longer JSON response is relayed as it arrives."""
_ADDS_ITEMS: Final = re.compile(r"POST \S*/conversations(?:/(?P<id>[^/]+)/items)?")


async def forward_free(
    request: Request, route: Route, upstream: Upstream, data: bytes, *, is_direct: bool = False
) -> ClientResponse:
    """Forwards an unbilled request and, if it changes a stored conversation, tracks the size.

    Args:
        is_direct: whether long responses are relayed as they arrive, and the provider's URLs
            are replaced with the gateway's. That needs a client with a direct connection.

    Raises:
        Refusal: the provider is unreachable, or the request would store a provider-hosted tool.
    """
    match = _ADDS_ITEMS.fullmatch(f"{request.method} {route.path}")
    if match is None or not route.is_free:
        return await _send(request, route, upstream, data, is_direct=is_direct)
    added = await offload_if_large(data, lambda: _count_items(data))
    name = match["id"]
    async with upstream.lock(name) if name else nullcontext():
        size = upstream.history.forget(name) if name else 0
        response = await _send(request, route, upstream, data, is_direct=False)
        body = response.body
        if size is not None and added is not None:
            name = name or await offload_if_large(body, lambda: created_id(body))
            upstream.history.add(name, size + added)
        return response


def _count_items(data: bytes) -> int | None:
    """Bounds the tokens of the items in a request; None if they refer to stored input."""
    items = msgspec.json.encode({"input": request_object(data).get("items"), "store": False})
    # Any model may read the items later; this one has the highest token count per image.
    parsed = parse_request(RESPONSES, items, "gpt-4o-mini")
    if parsed.unbounded or parsed.tool_search:
        # A later call, under any limit, would use the tool without naming it.
        feature = parsed.unbounded or "tool search"
        raise unbounded_error(f"{feature} in a stored item", "name it in each request instead")
    return None if parsed.references else parsed.input_tokens


async def _send(
    request: Request, route: Route, upstream: Upstream, data: bytes, *, is_direct: bool
) -> ClientResponse:
    path = _exact_target(request, route) if route.is_other else route.path
    try:
        response = await upstream.send(
            request, path, data, is_unversioned=route.is_unversioned, is_exact=route.is_other
        )
        with closing(response):
            _continue_upload_here(request, route, response)
            if is_direct:
                _redirect_here(request, route, upstream, response)
            if is_direct and response.status < 300:
                return await _relay(request, upstream, response)
            body = await read_response(response)
            return relayed_response(response, body, upstream.redactor)
    except (ProviderError, TimeoutError) as error:
        text = f"{upstream.address}: {str(error) or type(error).__name__}"
        raise Refusal("unreachable", text) from error


def _exact_target(request: Request, route: Route) -> str:
    """Returns a route's path and the query as the client wrote them, without the gateway's key."""
    skipped = len(re.findall("[^/]+", request.path)) - len(re.findall("[^/]+", route.path))
    prefix = re.match(f"(?:/+[^/%]+){{{skipped}}}(?=/|$)", request.raw_path)
    if prefix is None:
        raise Refusal("request", "the gateway's base URL must not be percent-encoded")
    query = "&".join(
        pair
        for pair in request.raw_query.split("&")
        if not (KEY_PREFIX in pair or (route.provider == GEMINI and pair.startswith("key=")))
    )
    path = request.raw_path[prefix.end() :] or "/"
    return f"{path}?{query}" if query else path


def _origin(request: Request) -> str:
    return f"http://{request.headers.get('Host', 'localhost')}"


def _continue_upload_here(request: Request, route: Route, response: Response) -> None:
    """Rewrites the URL at which Gemini's clients continue an upload, without a key header."""
    if _UPLOAD_URL in response.headers:
        url = f"{_origin(request)}/{route.key}/{route.provider}{route.path}"
        response.headers[_UPLOAD_URL] = f"{url}?{response.headers[_UPLOAD_URL].partition('?')[2]}"


def _redirect_here(request: Request, route: Route, upstream: Upstream, response: Response) -> None:
    """Rewrites the headers that would send the client to the provider, whose key it lacks."""
    headers = response.headers
    requested = upstream.url(route.path, is_unversioned=route.is_unversioned)
    for name in _URL_HEADERS:
        if name in headers:
            with suppress(ValueError):  # The client gets an invalid URL as it is.
                url = urljoin(requested, headers[name])
                path = upstream.gateway_path(url)
                headers[name] = url if path is None else f"{_origin(request)}/{route.key}{path}"


async def _relay(request: Request, upstream: Upstream, response: Response) -> ClientResponse:
    """Returns a short JSON response whole, and streams any other."""
    headers = client_headers(response, upstream.redactor)
    if request.method == "HEAD" and response.content_length:
        headers["Content-Length"] = str(response.content_length)
    chunks = upstream.redactor.chunks(response.chunks())
    body = bytearray()
    if response.is_complete or response.content_type == "application/json":
        async for chunk in chunks:
            body += chunk
            if len(body) > _WHOLE_BYTES_MAX:
                break
        else:
            whole = _with_results_urls(request, upstream, bytes(body))
            return ClientResponse(response.status, whole, headers)
    client = ClientStream(request, ClientResponse(response.status, headers=headers))
    request.writer.on_lost.append(response.close)
    try:
        await _stream(client, bytes(body), chunks)
    finally:
        request.writer.on_lost.remove(response.close)
    return client.response


async def _stream(client: ClientStream, start: bytes, rest: AsyncIterator[bytes]) -> None:
    """Sends a body at the client's pace, which is slow if it processes each line as it reads."""
    try:
        await client.open()
        client.send(start)
        async for chunk in rest:
            await client.connection.drain()
            if client.connection.transport is None:
                break
            client.send(chunk)
    except ProviderError, TimeoutError, ConnectionError:
        client.abort()


def _with_results_urls(request: Request, upstream: Upstream, body: bytes) -> bytes:

    def rewrite(match: re.Match[bytes]) -> bytes:
        path = upstream.gateway_path(match[2].decode())
        return match[0] if path is None else match[1] + (_origin(request) + path).encode()

    is_batch = "/messages/batches" in request.path and not request.path.endswith("/results")
    return _RESULTS_URL.sub(rewrite, body) if is_batch else body
