"""Lists the model calls, or their requests and replies, of all tasks of a batch.

Every read goes through the route that a client's own request would reach, so that grants and the
routing in a cluster apply to it. A task has one log for each of its processes. Its latest job is
read by name, and earlier ones by result ID or by task and pid. A log's *owner* is the job or batch
in that route's path. A `CallGap` tells the client of anything that could not be read.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from typing import TYPE_CHECKING, Final, Protocol
from urllib.parse import urlencode

import msgspec
from msgspec.structs import replace

from maxwell.client.task_decoder import TaskDecoder
from maxwell.config.batches import member_name
from maxwell.config.job_names import unqualified_name
from maxwell.errors import MaxwellError
from maxwell.node.http.internal_request import internal_get
from maxwell.records.api.call_log import CALLS_STREAM, CallLogDecoder
from maxwell.records.api.models import API, Process
from maxwell.records.call_list import CallGap, ModelCall
from maxwell.records.log_files import has_log, log_path
from maxwell.records.transcript_log import TRANSCRIPTS_STREAM, TranscriptDecoder

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Iterable, Iterator, Sequence
    from pathlib import Path

    from starlette.requests import Request

    from maxwell.records.task_results import Task, TaskResult
    from maxwell.records.transcript import Exchange

FOLLOW_INTERVAL_S: Final = 1.0
FOLLOW_TASKS_PER_S: Final = 5_000
_encoder: Final = msgspec.json.Encoder()


class _LogDecoder[T](Protocol):
    def feed(self, data: bytes, /) -> Iterable[T]: ...

    def finish(self) -> Iterable[T]: ...


class BatchCalls:
    """Reads the calls of the batch that a request names. `logs` has this node's logs."""

    def __init__(self, request: Request, logs: Path) -> None:
        self._request = request
        self._own_logs = logs
        self._name: str = request.path_params["name"]

    async def status(self, name: str) -> Process | None:
        """Returns the status of a job or batch, or None if it is unavailable."""
        try:
            body = b"".join([part async for part in self._get(name)])
            return msgspec.json.decode(body, type=Process)
        except MaxwellError, msgspec.DecodeError:
            return None

    async def lines(self, batch: Process, *, follow: bool) -> AsyncGenerator[bytes]:
        """Yields JSON lines, task by task. With `follow`, repeats until all tasks have ended."""
        assert batch.batch, "BUG: not a batch"
        count = batch.batch.count
        has_refusals = any(model.refused for model in batch.models)
        listed: set[int] = set()  # With `follow`, the ended tasks that were sent in full.
        sent: dict[int, set[int]] = {}  # For each other task, the hashes of the items sent.
        while True:
            received, is_running = 0, False
            async for task in self._tasks(must_read=follow):
                received += 1
                is_open = follow and task.result.outcome in {"queued", "active"}
                is_running |= is_open
                if task.index in listed or (is_open and task.result.outcome == "queued"):
                    continue
                if not is_open and self._has_no_log(batch, task, CALLS_STREAM):
                    continue
                items = [item async for item in self._calls(task, has_refusals=has_refusals)]
                if follow:
                    items = _unsent(items, sent.setdefault(task.index, set()), is_open=is_open)
                if follow and not is_open:
                    listed.add(task.index)
                    del sent[task.index]
                if items:
                    yield _encoder.encode_lines(items)
            if received < count:
                yield _encoder.encode_lines([_unread_tasks(received, count)])
            if received < count or not is_running:
                return
            # A large batch is read less often, so that a follower cannot keep the node busy.
            await asyncio.sleep(max(FOLLOW_INTERVAL_S, count / FOLLOW_TASKS_PER_S))

    async def transcript_lines(self, batch: Process) -> AsyncGenerator[bytes]:
        """Yields a JSON line for each request and its reply, task by task."""
        assert batch.batch, "BUG: not a batch"
        has_refusals = any(model.refused for model in batch.models)
        received = 0
        async for task in self._tasks(must_read=False):
            received += 1
            if self._has_no_log(batch, task, TRANSCRIPTS_STREAM):
                continue
            async for item in self._exchanges(task, has_refusals=has_refusals):
                yield _encoder.encode_lines([item])
                await asyncio.sleep(0)
        if received < batch.batch.count:
            yield _encoder.encode_lines([_unread_tasks(received, batch.batch.count)])

    def _has_no_log(self, batch: Process, task: Task, stream: str) -> bool:
        """Returns whether an ended task has certainly made no call, which saves two requests."""
        result = task.result
        if batch.node or result.calls or result.outcome == "active":
            return False
        paths = (log_path(self._own_logs / stream, pid) for pid in result.pids)
        return len(result.pids) >= result.attempts and not any(map(has_log, paths))

    async def _exchanges(
        self, task: Task, *, has_refusals: bool
    ) -> AsyncGenerator[Exchange | CallGap]:
        job = unqualified_name(member_name(self._name, task.index))
        logs, gaps = await self._logs(task, has_refusals=has_refusals)
        for gap in gaps:
            yield gap
        listed: set[str] = set()
        for owner, query in logs:
            parts = self._get(owner, "/logs", f"stream={TRANSCRIPTS_STREAM}&{query}")
            async for item in _decoded(parts, TranscriptDecoder()):
                if isinstance(item, CallGap):
                    yield CallGap(f"{job}: {item.reason}")
                elif item.id not in listed:
                    listed.add(item.id)
                    yield replace(item, job=job)

    async def _tasks(self, *, must_read: bool) -> AsyncGenerator[Task]:
        """Yields the tasks that can be read; the caller counts them.

        With `must_read`, errors propagate, as a follower takes a clean end for that of the batch.
        """
        decoder = TaskDecoder()
        try:
            async for part in self._get(self._name, "/tasks"):
                for task in decoder.feed(part):
                    yield task
        except MaxwellError as error:
            if must_read and error.code != "MX2002":
                raise

    async def _calls(
        self, task: Task, *, has_refusals: bool
    ) -> AsyncGenerator[ModelCall | CallGap]:
        """Yields a task's calls from before the latest retry, then those of its latest job."""
        job = unqualified_name(member_name(self._name, task.index))
        logs, gaps = await self._logs(task, has_refusals=has_refusals)
        for gap in gaps:
            yield gap
        # The log of a job that ran only a judge begins with that of its attempt.
        listed: set[ModelCall] = set()
        for owner, query in logs:
            in_earlier_logs = frozenset(listed)
            parts = self._get(owner, "/logs", f"stream={CALLS_STREAM}&{query}")
            async for item in _decoded(parts, CallLogDecoder()):
                if isinstance(item, CallGap):
                    yield CallGap(f"{job}: {item.reason}")
                elif item not in in_earlier_logs:
                    listed.add(item)
                    yield replace(item, job=job)

    async def _logs(
        self, task: Task, *, has_refusals: bool
    ) -> tuple[list[tuple[str, str]], list[CallGap]]:
        """Returns the owner and the query of each of a task's logs, and a gap if some are gone.

        `result.pids` has the process of each ended attempt. The latest job's are dropped from
        `earlier`, because one request with `all=1` reads them, including any that still runs.
        If the batch `has_refusals`, even a task whose result counts no call may have some to list.
        """
        result, name = task.result, member_name(self._name, task.index)
        job, is_active = unqualified_name(name), result.outcome == "active"
        if not (result.attempts or is_active):
            return [], []
        earlier, status = result.pids, await self.status(name)  # `status` is of its latest job.
        counted = 0  # The attempts of the latest job that the result includes.
        if status is not None and _ends_with(result, status):
            earlier, counted = earlier[: -len(status.attempts.pids) - 1], status.restarts + 1
        elif not is_active:
            status = None  # Another job may have taken the name.
        gaps: list[CallGap] = []
        if len(earlier) + counted < result.attempts:
            gaps.append(CallGap(f"{job}: some of its earlier attempts are not available"))
        logs = list(self._earlier_logs(task, earlier)) if result.calls or has_refusals else []
        return logs + ([] if status is None else [(name, "all=1")]), gaps

    def _earlier_logs(self, task: Task, pids: Sequence[int]) -> Iterator[tuple[str, str]]:
        """Yields the owner and the query of each process's log.

        Processes on different nodes can have the same number, so a result's ID is preferred.
        """
        result_ids: defaultdict[int, list[str]] = defaultdict(list)
        for attempt in task.result.history:
            if attempt.result_id:
                result_ids[attempt.pid].append(attempt.result_id)
            if attempt.latest_result_id != attempt.result_id:
                result_ids[attempt.latest_pid].append(attempt.latest_result_id)
        for pid in pids:
            if result_ids[pid]:
                query = urlencode({"result": result_ids[pid].pop(0)})
                yield member_name(self._name, task.index), query
            else:
                yield self._name, f"task={task.index}&pid={pid}"

    def _get(self, name: str, resource: str = "", query: str = "") -> AsyncGenerator[bytes]:
        return internal_get(self._request.scope, f"{API}/processes/{name}{resource}", query)


async def _decoded[T](
    parts: AsyncGenerator[bytes], decoder: _LogDecoder[T]
) -> AsyncGenerator[T | CallGap]:
    """Yields the items of one log, with a gap if it breaks off."""
    try:
        async for part in parts:
            for item in decoder.feed(part):
                yield item
    except MaxwellError as error:
        yield CallGap(error.message)
    for item in decoder.finish():
        yield item


def _unread_tasks(received: int, count: int) -> CallGap:
    return CallGap(f"only {received:,} of the batch's {count:,} tasks could be read")


def _ends_with(result: TaskResult, job: Process) -> bool:
    """Returns whether a job is the last that a task's result includes."""
    is_running = job.outcome is None and result.outcome == "active"
    return result.pids[-1:] == (job.pid,) and not is_running


def _unsent(
    items: list[ModelCall | CallGap], sent: set[int], *, is_open: bool
) -> list[ModelCall | CallGap]:
    """Returns the items whose hashes are not in `sent`, and adds them. Calls in flight wait."""
    fresh = [
        item
        for item in items
        if hash(item) not in sent
        and not (is_open and isinstance(item, ModelCall) and item.unfinished)
    ]
    sent.update(map(hash, fresh))
    return fresh
