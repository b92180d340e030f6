"""Keeps a client waiting for a batch while the batch moves to another node."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.client.requests import process_path
from maxwell.cluster.http.peer_process_lookup import PEER_TIMEOUT_S
from maxwell.config.batches import member_name
from maxwell.errors import MaxwellError
from maxwell.node.http.responses import JSON_TYPE, ClosingStreamingResponse
from maxwell.records.api import models as api

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from starlette.responses import Response
    from starlette.types import Message

    from maxwell.cluster.member import Member

RETRY_S: Final = 1.0
RETRIES_MAX: Final = 60
"""Allows for a lease to expire and for the next node to load the accounts."""


async def wait_through_takeover(
    member: Member, name: str, wait: Callable[[], Awaitable[Response]]
) -> Response:
    """Returns the response of `wait`, which is repeated if it loses an unfinished batch."""
    first = await _first_response(member, name, wait)
    if not isinstance(first, ClosingStreamingResponse):
        return first
    reading = asyncio.create_task(_read(first))

    async def final_status() -> AsyncIterator[bytes]:
        body, retries = await reading, 0
        while retries < RETRIES_MAX and _is_interrupted(body):
            await asyncio.sleep(RETRY_S)
            retries += 1
            with suppress(MaxwellError):  # No node has the batch yet.
                found = await _read(await wait())
                if found and _identity(found) == _identity(body):
                    body, retries = found, 0
        yield body

    def release() -> None:
        reading.cancel()

    return ClosingStreamingResponse(final_status(), JSON_TYPE, release)


async def _first_response(
    member: Member, name: str, wait: Callable[[], Awaitable[Response]]
) -> Response:
    """Repeats `wait` while it does not find a name that may be a batch between two nodes."""
    for _ in range(RETRIES_MAX):
        try:
            return await wait()
        except MaxwellError:
            if not await _may_be_moving(member, name):
                break
        await asyncio.sleep(RETRY_S)
    return await wait()  # It may have arrived during the check.


async def _may_be_moving(member: Member, name: str) -> bool:
    """Returns whether some node's accounts, which may have a batch `name`, are out of reach."""
    reconciler = member.reconciler
    for node in reconciler.nodes.values():
        holder = reconciler.nodes.get(reconciler.holder_of(node.name))
        if holder is not None and not (holder.is_up or holder.is_removed):
            return True
    # A node that has just failed still seems to be up, and one that has returned is not ready.
    row = await member.rows.find_job(member_name(name, 1))
    if row is not None and row.batch == name:
        return True
    peers = (node for node in reconciler.nodes.values() if node.is_up and node.name != member.name)
    return not all(await asyncio.gather(*(_responds(member, node.name, name) for node in peers)))


async def _responds(member: Member, node: str, name: str) -> bool:
    try:
        await member.relay.request(node, "GET", process_path(name), timeout_s=PEER_TIMEOUT_S)
    except MaxwellError as error:
        return error.code == "MX2002"
    return True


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
