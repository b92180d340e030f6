"""Keeps a client waiting for a batch while the batch moves to another node."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.api import models as api
from maxwell.daemon.http.responses import JSON_TYPE, ClosingStreamingResponse
from maxwell.errors import MaxwellError

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from starlette.responses import Response
    from starlette.types import Message

    from maxwell.cluster.member import Member

RETRY_S: Final = 1.0
RETRIES_MAX: Final = 60
"""Allows for a lease to expire and for the next node to load the accounts."""


async def wait_through_takeover(
    member: Member, wait: Callable[[], Awaitable[Response]]
) -> Response:
    """Returns the response of `wait`, which is repeated if it loses an unfinished batch."""
    first = await wait()
    if not isinstance(first, ClosingStreamingResponse):
        return first
    reading = asyncio.create_task(_read(first))

    async def final_status() -> AsyncIterator[bytes]:
        body, retries = await reading, 0
        while member.reconciler.is_upgraded and retries < RETRIES_MAX and _is_interrupted(body):
            await asyncio.sleep(RETRY_S)
            retries += 1
            with suppress(MaxwellError):  # No node has the batch yet.
                found = await _read(await wait())
                if found and _identity(found) == _identity(body):
                    body = found
        yield body

    def release() -> None:
        reading.cancel()

    return ClosingStreamingResponse(final_status(), JSON_TYPE, release)


def _is_interrupted(body: bytes) -> bool:
    status = msgspec.json.decode(body, type=api.Process) if body else None
    if status is None or not status.batch:
        return False
    return status.cause == "node_lost" and bool(status.batch.queued or status.batch.active)


def _identity(body: bytes) -> tuple[str, bool]:
    """Distinguishes a batch from other processes that have had its name."""
    status = msgspec.json.decode(body, type=api.Process)
    return status.submitted_at, bool(status.batch)


async def _read(response: Response) -> bytes:
    chunks: list[bytes] = []

    async def send(message: Message) -> None:
        chunks.append(message.get("body", b""))

    await response({"type": "http"}, asyncio.get_running_loop().create_future, send)
    return b"".join(chunks)
