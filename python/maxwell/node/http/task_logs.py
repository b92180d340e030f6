"""Reads the log of a task's earlier attempt, whose name a retry or an escalation has taken.

As in `batch_calls`, every read goes through a route, so that grants and a cluster's routing apply.
"""

from __future__ import annotations

from contextlib import aclosing, suppress
from typing import TYPE_CHECKING, Final
from urllib.parse import urlencode

import msgspec

from maxwell.config.batches import split_member_name
from maxwell.errors import MaxwellError
from maxwell.node.http.internal_request import internal_get, internal_json
from maxwell.node.http.job_logs import LogQuery
from maxwell.node.http.responses import ClosingStreamingResponse
from maxwell.records.api.models import API, Process
from maxwell.records.task_results import Task

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from starlette.requests import Request
    from starlette.responses import Response

_JOBS: Final = f"{API}/processes"


async def task_attempt_logs(request: Request, missing: MaxwellError) -> Response:
    """Serves an attempt that a job lacks from its task's history, or else raises `missing`."""
    query, name = LogQuery(request.query_params), request.path_params["name"]
    batch, index = split_member_name(name)
    if query.task or not batch:
        raise missing
    owner, wanted = batch, None
    with suppress(MaxwellError, msgspec.DecodeError):
        job = await internal_json(request.scope, f"{_JOBS}/{name}", Process)
        task = await internal_json(request.scope, f"{_JOBS}/{batch}/tasks", Task, f"task={index}")
        if task.result.outcome == "active" and query.attempt == task.result.next_attempt:
            owner, wanted = name, {"follow": int(query.follow)}
        elif result_id := _selected_result(query, task):
            owner, wanted = name, {"result": result_id}
        elif pid := _selected_pid(query, task, job):
            wanted = {"task": index, "pid": pid}
    if wanted is None:
        raise missing
    kept = {k: v for k, v in request.query_params.items() if k in ("from", "text", "stream")}
    parts = internal_get(request.scope, f"{_JOBS}/{owner}/logs", urlencode(kept | wanted))
    first = b"" if "follow" in wanted else await anext(parts, b"")  # Raises if the log is gone.

    async def chunks() -> AsyncGenerator[bytes]:
        async with aclosing(parts):
            yield first
            async for part in parts:
                yield part

    return ClosingStreamingResponse(chunks(), query.media_type, lambda: None)


def _selected_result(query: LogQuery, task: Task) -> str:
    """Returns the `result_id` of the attempt that a query selects, if a cluster keeps it."""
    latest = task.result.next_attempt - (task.result.outcome != "active")
    number = latest - 1 if query.previous else query.attempt
    return next((one.latest_result_id for one in task.result.history if one.number == number), "")


def _selected_pid(query: LogQuery, task: Task, job: Process) -> int:
    """Returns the process that a query selects among a task's, or 0."""
    earlier = task.result.pids
    if earlier[-1:] == (job.pid,):
        earlier = earlier[:-1]
    elif task.result.outcome != "active":
        return 0  # Another job has taken the name.
    if query.attempt:
        return next(
            (one.latest_pid for one in task.result.history if one.number == query.attempt), 0
        )
    return next((pid for pid in reversed(earlier) if query.previous or pid == query.pid), 0)
