"""Streams a batch's table, and on request each task's outputs.

A grant that may list a batch's tasks may also read their logs. Those that this node wrote are read
directly, and a cluster's through the route that a client would use.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final
from urllib.parse import urlencode

import msgspec
from msgspec.structs import replace

from maxwell.config.batches import member_name
from maxwell.errors import MaxwellError
from maxwell.node.http.internal_request import internal_get
from maxwell.node.rpc.batch_messages import GetTasks, TaskPage
from maxwell.records.api.models import API
from maxwell.records.api.task_outputs import EXPIRED, LogSplitter, missing_outputs, read_outputs
from maxwell.records.log_files import FrameDecoder, log_path
from maxwell.records.old_batches import unrecorded_attempt
from maxwell.records.task_results import TaskAttempt, TaskOutputs
from maxwell.views.output_text import CELL_LENGTH_MAX

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from starlette.requests import Request

    from maxwell.node.http.engine_client import EngineClient
    from maxwell.records.task_results import Task

_TASKS_AT_ONCE: Final = 8
"""Hides the latency of other nodes. It also bounds the memory that whole outputs take."""
_INLINE_BYTES_MAX: Final = 256 << 10
"""A longer log is read in a thread, so that other requests need not wait."""


class TaskListing:
    """The tasks of the batch that a request names, or only the one with the index `only`."""

    def __init__(
        self, request: Request, engine: EngineClient, logs: Path, *, only: int, outputs: bool
    ) -> None:
        self._request, self._engine, self._logs = request, engine, logs
        self._name: str = request.path_params["name"]
        self._only, self._has_outputs = only, outputs
        self._length_max: int | None = None

    async def page(self, after: int = 0) -> TaskPage:
        wanted = GetTasks(self._name, after, with_logs=self._has_outputs)
        if self._only:
            wanted = replace(wanted, after=self._only - 1, count_max=0 if after else 1)
        return await self._engine.request(wanted, TaskPage)

    async def lines(self, first: TaskPage, *, is_csv: bool) -> AsyncIterator[bytes]:
        """Yields CSV or JSON Lines, from the first page on."""
        page, encode = first, msgspec.json.Encoder().encode_lines
        if is_csv and page.tasks:
            from maxwell.batch.views.task_table import TaskTable

            table = TaskTable.of(page.progress)
            encode, self._length_max = table.csv_rows, CELL_LENGTH_MAX
            yield table.csv_header()
        while page.tasks:
            if self._has_outputs:
                async for task in self._with_outputs(page):
                    yield encode([task])
            else:
                yield encode(page.tasks)
            page = await self.page(page.tasks[-1].index)

    async def _with_outputs(self, page: TaskPage) -> AsyncIterator[Task]:
        for start in range(0, len(page.tasks), _TASKS_AT_ONCE):
            tasks = page.tasks[start : start + _TASKS_AT_ONCE]
            outputs = await asyncio.gather(*(self._outputs(task, page) for task in tasks))
            for task, own in zip(tasks, outputs, strict=True):
                yield replace(task, outputs=own)

    async def _outputs(self, task: Task, page: TaskPage) -> TaskOutputs:
        attempt = task.result.deciding_attempt or unrecorded_attempt(task.result)
        if attempt is None or not attempt.latest_pid:
            return TaskOutputs()
        has_judge = page.progress.has_judge
        if attempt.latest_result_id or attempt.node:
            return await self._from_cluster(task, attempt, has_judge=has_judge)
        logged_bytes = page.logged_bytes.get(task.index)
        if logged_bytes is None:
            return missing_outputs(EXPIRED, attempt, has_judge=has_judge)

        def read() -> TaskOutputs:
            return read_outputs(
                log_path(self._logs, attempt.latest_pid),
                attempt,
                has_judge=has_judge,
                logged_bytes=logged_bytes,
                length_max=self._length_max,
            )

        # The log of a job that only judged also has a copy of the attempt's, of unknown size.
        is_short = logged_bytes <= _INLINE_BYTES_MAX and attempt.latest_pid == attempt.pid
        return read() if is_short else await asyncio.to_thread(read)

    async def _from_cluster(
        self, task: Task, attempt: TaskAttempt, *, has_judge: bool
    ) -> TaskOutputs:
        owner, query = self._name, {"task": task.index, "pid": attempt.latest_pid}
        if attempt.latest_result_id:
            owner, query = member_name(self._name, task.index), {"result": attempt.latest_result_id}
        parts = internal_get(self._request.scope, f"{API}/processes/{owner}/logs", urlencode(query))
        decoder = FrameDecoder()
        splitter = LogSplitter(attempt, has_judge=has_judge, length_max=self._length_max)
        try:
            async for part in parts:
                splitter.add(decoder.feed(part))
        except MaxwellError as error:
            return missing_outputs(error.message, attempt, has_judge=has_judge)
        return splitter.finish()
