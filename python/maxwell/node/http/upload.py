"""Streams uploaded files to disk in blocks."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from maxwell.node.storage.uploads import UploadError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.requests import Request

    from maxwell.node.storage.uploads import UploadStore

BLOCK_BYTES: Final = 1 << 20
IDLE_TIMEOUT_S: Final = 60
"""Idle timeout for an upload."""


class LengthRequired(UploadError):
    """The upload has no `Content-Length`, so its size cannot be checked in advance."""

    status = 411


async def receive_upload(
    request: Request, uploads: UploadStore, digest: str, *, is_keyed: bool = False
) -> int:
    """Stores the request body as an upload and returns its size; see `UploadWriter.finish`.

    Raises:
        UploadError: MX2022 if it is too large, has the wrong digest or size, or storage is full.
        ClientDisconnect: the client disconnected; the partial file is discarded.
    """
    length = request.headers.get("content-length")
    if length is None:
        raise LengthRequired("uploads require a Content-Length header")
    writer = await asyncio.to_thread(uploads.receive, digest, int(length))
    with writer:
        async for block in _blocks(request):
            await asyncio.to_thread(writer.write, block)
        await asyncio.to_thread(writer.finish, is_keyed=is_keyed)
    return int(length)


async def _blocks(request: Request) -> AsyncIterator[bytes]:
    parts = request.stream()
    buffer = bytearray()
    while True:
        try:
            async with asyncio.timeout(IDLE_TIMEOUT_S):
                part = await anext(parts, None)
        except TimeoutError as error:
            raise UploadError(
                f"upload timed out: no data received for {IDLE_TIMEOUT_S} s"
            ) from error
        buffer += part or b""
        if buffer and (part is None or len(buffer) >= BLOCK_BYTES):
            yield bytes(buffer)
            buffer.clear()
        if part is None:
            return
