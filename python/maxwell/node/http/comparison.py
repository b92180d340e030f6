"""Serves the comparison of a batch's tasks.

It is computed on request and outside the engine, so a batch's status costs no more.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from maxwell.batch.comparison.groups import ComparisonBuilder
from maxwell.errors import NodeError
from maxwell.node.http.batch_rows import read_batch, read_rows
from maxwell.node.http.internal_request import internal_json
from maxwell.records.api.models import API, Node

if TYPE_CHECKING:
    from starlette.requests import Request

    from maxwell.records.api.models import Process
    from maxwell.records.comparison import Comparison


async def read_comparison(request: Request) -> Comparison:
    """Compares the batch that a request names; raises `NodeError` if rows are missing."""
    batch = await read_batch(request)
    builder = ComparisonBuilder(batch, request.query_params.getlist("by"))
    await read_rows(request, batch, builder.add)
    has_meter = await _has_energy_meter(request, batch)
    return await asyncio.to_thread(builder.comparison, has_energy_meter=has_meter)


async def _has_energy_meter(request: Request, batch: Process) -> bool:
    """Returns False if that is unknown, as in a cluster, or to a grant that cannot ask."""
    if batch.node:
        return False
    try:
        node = await internal_json(request.scope, f"{API}/node", Node)
    except NodeError:
        return False
    return node.provenance == "silicon"
