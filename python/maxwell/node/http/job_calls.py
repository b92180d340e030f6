"""Serves a job's calls and transcript by decoding their logs, which are routed like any other."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

import msgspec
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from maxwell.node.http.batch_calls import BatchCalls
from maxwell.node.http.query import Query
from maxwell.node.http.routes import LINES_TYPE
from maxwell.records.api.call_log import CALLS_STREAM, CallLogDecoder
from maxwell.records.transcript_log import TRANSCRIPTS_STREAM, TranscriptDecoder

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, AsyncIterable, Awaitable, Callable
    from pathlib import Path

_encoder: Final = msgspec.json.Encoder()


async def calls_response(
    request: Request, logs: Callable[[Request], Awaitable[Response]], directory: Path
) -> Response:
    """Responds with JSON lines. `logs` is the handler that authorises and routes log requests."""
    follow = Query("calls", request.query_params).flag("follow")
    batch = BatchCalls(request, directory)
    if (status := await batch.status(request.path_params["name"])) and status.batch:
        return StreamingResponse(batch.lines(status, follow=follow), media_type=LINES_TYPE)
    response = await _log_response(request, logs, f"stream={CALLS_STREAM}&follow={follow:d}")
    response.body_iterator = call_lines(response.body_iterator)
    return response


async def transcript_response(
    request: Request, logs: Callable[[Request], Awaitable[Response]], directory: Path
) -> Response:
    """Responds with a JSON line for each request and its reply, like `calls_response`."""
    batch = BatchCalls(request, directory)
    if (status := await batch.status(request.path_params["name"])) and status.batch:
        return StreamingResponse(batch.transcript_lines(status), media_type=LINES_TYPE)
    response = await _log_response(request, logs, f"stream={TRANSCRIPTS_STREAM}")
    response.body_iterator = _transcript_lines(response.body_iterator)
    return response


async def _log_response(
    request: Request, logs: Callable[[Request], Awaitable[Response]], query: str
) -> StreamingResponse:
    """Returns the response for all attempts of a log, whose body the caller converts to lines."""
    path = request.scope["path"].rpartition("/")[0] + "/logs"
    scope = {**request.scope, "path": path, "query_string": f"{query}&all=1".encode()}
    response = await logs(Request(scope, request.receive))
    assert isinstance(response, StreamingResponse), "BUG: logs are streamed, and errors raised"
    response.headers["content-type"] = LINES_TYPE
    return response


async def _transcript_lines(
    chunks: AsyncIterable[str | bytes | memoryview],
) -> AsyncGenerator[bytes]:
    decoder = TranscriptDecoder()
    try:
        async for chunk in chunks:
            assert isinstance(chunk, bytes)
            for item in decoder.feed(chunk):  # One chunk can expand to gigabytes.
                yield _encoder.encode_lines([item])
                await asyncio.sleep(0)
    finally:
        if (close := getattr(chunks, "aclose", None)) is not None:
            await close()
    if lines := _encoder.encode_lines(decoder.finish()):
        yield lines


async def call_lines(chunks: AsyncIterable[str | bytes | memoryview]) -> AsyncGenerator[bytes]:
    """Converts a call log to JSON lines."""
    decoder = CallLogDecoder()
    try:
        async for chunk in chunks:
            assert isinstance(chunk, bytes)
            if lines := _encoder.encode_lines(decoder.feed(chunk)):
                yield lines
    finally:
        if (close := getattr(chunks, "aclose", None)) is not None:
            await close()
    if lines := _encoder.encode_lines(decoder.finish()):
        yield lines
