"""Reads a batch for the routes that compute a result from all of its rows, outside the engine.

The reads go through the routes that a client would use, so that grants and the routing in a cluster
apply.
"""

from __future__ import annotations

from contextlib import aclosing
from typing import TYPE_CHECKING

from maxwell.client.task_decoder import TaskDecoder
from maxwell.errors import NodeError
from maxwell.node.http.internal_request import internal_get, internal_json
from maxwell.records.api.batch_progress import progress_of
from maxwell.records.api.models import API, Process

if TYPE_CHECKING:
    from collections.abc import Callable

    from starlette.requests import Request

    from maxwell.records.task_results import Task


async def read_batch(request: Request) -> Process:
    """Returns the status of the process that a request names."""
    return await internal_json(request.scope, _path(request), Process)


async def read_rows(request: Request, batch: Process, add: Callable[[Task], None]) -> None:
    """Passes each row to `add`, in order; raises `NodeError` if rows are missing."""
    decoder = TaskDecoder()
    received = 0
    async with aclosing(internal_get(request.scope, f"{_path(request)}/tasks")) as parts:
        async for part in parts:
            for row in decoder.feed(part):
                add(row)
                received += 1
    if received < (count := progress_of(batch).count):
        raise NodeError(
            f"the table of {batch.name!r} broke off after {received:,} of {count:,} tasks",
            code="MX2001",
            hint="check the node with `maxwell status`, and try again",
        )


def _path(request: Request) -> str:
    return f"{API}/processes/{request.path_params['name']}"
