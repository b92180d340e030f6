"""Streams uploaded files to disk in blocks."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from maxwell.serve.uploads import UploadError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.requests import Request

    from maxwell.serve.uploads import Uploads

BLOCK_BYTES: Final = 1 << 20
SILENCE_S: Final = 60
"""Idle timeout for an upload."""


class NoLength(UploadError):
    """The upload has no `Content-Length`, so its size cannot be checked in advance."""

    status = 411


async def take_file(request: Request, uploads: Uploads, digest: str) -> int:
    """Stores the request body as an upload and returns its size.

    Raises:
        UploadError: MX2022 if it is too large, has the wrong digest or size, or storage is full.
        ClientDisconnect: the client disconnected; the partial file is discarded.
    """
    length = request.headers.get("content-length")
    if length is None:
        raise NoLength("a file is sent with its Content-Length")
    receiving = await asyncio.to_thread(uploads.receive, digest, int(length))
    with receiving:
        async for block in _blocks(request):
            await asyncio.to_thread(receiving.write, block)
        await asyncio.to_thread(receiving.finish)
    return int(length)


async def _blocks(request: Request) -> AsyncIterator[bytes]:
    parts = request.stream()
    waiting = bytearray()
    while True:
        try:
            async with asyncio.timeout(SILENCE_S):
                part = await anext(parts, None)
        except TimeoutError as error:
            raise UploadError(f"nothing more of the file came for {SILENCE_S} s") from error
        waiting += part or b""
        if waiting and (part is None or len(waiting) >= BLOCK_BYTES):
            yield bytes(waiting)
            waiting.clear()
        if part is None:
            return
