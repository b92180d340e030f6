"""Serves the comparison of a batch's tasks.

It is computed on request and outside the engine, so a batch's status costs no more. The reads go
through the routes that a client would use, so that grants and the routing in a cluster apply.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import TYPE_CHECKING, TypeVar

import msgspec

from maxwell.api.models import API, Node, Process
from maxwell.client.task_decoder import TaskDecoder
from maxwell.daemon.http.internal_request import internal_get
from maxwell.errors import NodeError
from maxwell.observe.batch_comparison import ComparisonBuilder
from maxwell.observe.batch_scores import progress_of

if TYPE_CHECKING:
    from starlette.requests import Request

    from maxwell.records.comparison import Comparison

T = TypeVar("T")


async def read_comparison(request: Request) -> Comparison:
    """Compares the batch that a request names; raises `NodeError` if rows are missing."""
    path = f"{API}/processes/{request.path_params['name']}"
    batch = await _read(request, path, Process)
    builder = ComparisonBuilder(batch, request.query_params.getlist("by"))
    decoder = TaskDecoder()
    received = 0
    async with aclosing(internal_get(request.scope, f"{path}/tasks")) as parts:
        async for part in parts:
            for row in decoder.feed(part):
                builder.add(row)
                received += 1
    if received < (count := progress_of(batch).count):
        raise NodeError(
            f"the table of {batch.name!r} broke off after {received:,} of {count:,} tasks",
            code="MX2001",
            hint="check the node with `maxwell status`, and try again",
        )
    has_meter = await _has_energy_meter(request, batch)
    return await asyncio.to_thread(builder.comparison, has_energy_meter=has_meter)


async def _has_energy_meter(request: Request, batch: Process) -> bool:
    """Returns False if that is unknown, as in a cluster, or to a grant that cannot ask."""
    if batch.node:
        return False
    try:
        return (await _read(request, f"{API}/node", Node)).provenance == "silicon"
    except NodeError:
        return False


async def _read(request: Request, path: str, record: type[T]) -> T:
    body = b"".join([part async for part in internal_get(request.scope, path)])
    return msgspec.json.decode(body, type=record)
