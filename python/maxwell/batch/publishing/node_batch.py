"""Reads a finished batch from a node or a cluster, as the source of a shared copy.

Everything comes through the routes that a client uses, so any node of a cluster can do it. Since
processes on different nodes can have the same number, they are all numbered anew.
"""

from __future__ import annotations

import sqlite3
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlencode

import msgspec
from msgspec.structs import replace

from maxwell.batch.publishing.sources import has_energy_meter
from maxwell.batch.publishing.terms import kept_submission
from maxwell.batch.runs.history import describe_run, history_text
from maxwell.batch.runs.results import RunStatus, SavedJob
from maxwell.client.requests import process_path
from maxwell.config.batches import member_name
from maxwell.config.job_names import unqualified_name
from maxwell.errors import ConfigError, MaxwellError, NodeError
from maxwell.records.api.call_log import CALLS_STREAM
from maxwell.records.api.models import Process
from maxwell.records.attempts import NO_ATTEMPTS
from maxwell.records.judging import Judging
from maxwell.records.log_files import NOTE, FrameDecoder
from maxwell.records.task_results import EMPTY_RESULT, Task, TaskOutputs
from maxwell.records.transcript_format import Entry
from maxwell.records.transcript_log import TRANSCRIPTS_STREAM

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.client.sync import SyncNode
    from maxwell.records.task_results import TaskAttempt, TaskResult

_GONE_CODES: Final = ("MX1006", "MX2002")
"""The errors of a node that no longer has an attempt. After any other, it may yet be read."""
_FROM_BATCH: Final = (
    "name", "pid", "account", "state", "kind", "what", "quoted", "submitted_at", "has_transcripts",
)  # fmt: skip
_UNKNOWN: Final = (
    "age_ms", "balance_credits", "paid_credits", "earned_credits", "energy_uj", "power_mw",
    "bid_ppm", "price_ppm", "memory_bytes",
)  # fmt: skip


class _Log(msgspec.Struct, frozen=True):
    """Where the logs of a process are."""

    path: str
    """Empty if it is known to have logged nothing."""
    numbers: dict[int, int]
    """The new number of each process that they may name."""
    has_calls: bool
    deciding: int
    """The index of the task whose outputs they have; 0 for those of its other attempts."""


class NodeBatch:
    """The `ExportSource` of a batch. It keeps the tasks in a temporary file until `close`.

    Raises:
        MaxwellError: the batch is active or unknown, or a node cannot be reached.
    """

    def __init__(self, node: SyncNode, name: str) -> None:
        self._node, self._name = node, name
        self._batch = batch = node.process(name).info()
        if not batch.batch:
            raise ConfigError(f"{unqualified_name(name)!r} is not a batch", code="MX1009")
        self._own_name = unqualified_name(batch.name)
        if batch.outcome is None:
            raise NodeError(
                f"batch {self._own_name!r} is still running",
                code="MX2005",
                hint=f"wait for it to end with `maxwell wait {self._own_name}`",
            )
        self._last_pid = 1
        self._store = sqlite3.connect("")
        self._store.execute("CREATE TABLE tasks (task)")
        self._store.execute("CREATE TABLE jobs (pid INTEGER PRIMARY KEY, name, process, log)")
        count = sum(1 for _ in map(self._add, node.process(name).tasks()))
        if count != batch.batch.count:
            raise NodeError(f"the table of {self._own_name!r} broke off", code="MX2001")
        process = replace(batch, name=self._own_name, pid=1, qualified_name=msgspec.UNSET)
        self.status: Final = RunStatus(
            process=process, has_energy_meter=has_energy_meter(node, batch)
        )

    def close(self) -> None:
        self._store.close()

    def require_unchanged(self) -> None:
        """Raises `NodeError` if the batch has run again since it was first read."""
        now = self._node.process(self._name).info()
        if (now.pid, now.submitted_at, now.outcome) != (
            self._batch.pid,
            self._batch.submitted_at,
            self._batch.outcome,
        ):
            raise NodeError(f"batch {self._own_name!r} has started again", code="MX2005")

    def history(self) -> bytes | None:
        """Describes the latest submission, which is the only one that a node keeps."""
        if (work := kept_submission(self._node, self._name)) is None:
            return None
        entry = describe_run(work) | {"action": "submit", "started_at": self._batch.submitted_at}
        return history_text([entry]).encode()

    def tasks(self) -> Iterator[Task]:
        rows = self._store.execute("SELECT task FROM tasks ORDER BY rowid")
        return (msgspec.json.decode(row, type=Task) for (row,) in rows)

    def jobs(self) -> Iterator[SavedJob]:
        rows = self._store.execute("SELECT process FROM jobs ORDER BY name, pid")
        return (SavedJob(process=msgspec.json.decode(row, type=Process)) for (row,) in rows)

    def frames(self, pid: int, directory: str = "") -> Iterator[tuple[int, bytes]]:
        (row,) = self._store.execute("SELECT log FROM jobs WHERE pid = ?", (pid,)).fetchone()
        log = msgspec.json.decode(row, type=_Log)
        is_kept = directory != TRANSCRIPTS_STREAM or self._batch.has_transcripts
        if not (log.path and is_kept) or (directory and not log.has_calls):
            return
        decoder = FrameDecoder()
        try:
            for data in self._node.chunks(log.path + (directory and f"&stream={directory}")):
                for stream, content in decoder.feed(data):
                    is_record = directory and stream != NOTE
                    yield stream, _renumbered(content, directory, log) if is_record else content
        except MaxwellError as error:
            if error.code not in _GONE_CODES:
                raise
            if directory or not self._was_silent(log):
                yield NOTE, b"the log has expired\n"

    def _was_silent(self, log: _Log) -> bool:
        """A silent process has no log, which only the table of tasks tells from an expired one."""
        if not log.deciding:
            return False
        path = process_path(self._name, f"/tasks?outputs=1&task={log.deciding}")
        task = msgspec.json.decode(b"".join(self._node.chunks(path)), type=Task)
        return task.outputs == TaskOutputs()

    def _add(self, task: Task) -> None:
        """Stores a task, and a job for each of its processes, with new process numbers in both."""
        result, name = task.result, member_name(self._own_name, task.index)
        unmatched = list(_processes(result))
        numbers: dict[int, int] = {}  # From old to new. An old number may recur on another node.
        by_result: dict[tuple[int, str], int] = {}  # The same by old number and result ID.
        latest = self._latest_job(task)
        has_calls = result.calls > 0 or any(model.refused for model in self._batch.models)
        for place, pid in enumerate(result.pids, 1):
            own = next((one for one in unmatched if one[0] == pid), None)
            if own is not None:
                unmatched.remove(own)
            _, result_id, attempt = own or (pid, "", None)
            self._last_pid += 1
            numbers[pid] = by_result[pid, result_id] = self._last_pid
            process = latest if place == len(result.pids) else None
            process = replace(
                process or self._earlier_job(attempt),
                name=name,
                pid=self._last_pid,
                qualified_name=msgspec.UNSET,
                attempts=NO_ATTEMPTS,
                restarts=0,
            )
            is_deciding = attempt is not None and attempt is result.deciding_attempt
            path = self._log_path(task, pid, result_id)
            log = _Log(path, dict(numbers), has_calls, task.index if is_deciding else 0)
            row = self._last_pid, name, msgspec.json.encode(process), msgspec.json.encode(log)
            self._store.execute("INSERT INTO jobs VALUES (?, ?, ?, ?)", row)
        pids = range(self._last_pid - len(result.pids) + 1, self._last_pid + 1)
        history = (_with_numbers(attempt, by_result) for attempt in result.history)
        task = replace(task, name=name, result=replace(result, pids=(*pids,), history=(*history,)))
        self._store.execute("INSERT INTO tasks VALUES (?)", (msgspec.json.encode(task),))

    def _log_path(self, task: Task, pid: int, result_id: str) -> str:
        if result_id == EMPTY_RESULT:
            return ""
        if result_id:
            owner = member_name(self._name, task.index)
            return process_path(owner, f"/logs?{urlencode({'result': result_id})}")
        return process_path(self._name, f"/logs?task={task.index}&pid={pid}")

    def _latest_job(self, task: Task) -> Process | None:
        """Returns None if the node has forgotten the job, or another has taken its name."""
        if not task.result.pids:
            return None
        try:
            job = self._node.process(member_name(self._name, task.index)).info()
        except MaxwellError as error:
            if error.code == "MX2001":
                raise
            return None
        is_own = job.pid == task.result.pids[-1] and job.is_in_batch and job.outcome
        return job if is_own else None

    def _earlier_job(self, attempt: TaskAttempt | None) -> Process:
        """Derives the status of a process from its attempt."""
        fields: dict[str, Any] = {key: getattr(self._batch, key) for key in _FROM_BATCH}
        fields |= dict.fromkeys(_UNKNOWN, 0)
        if attempt is not None:
            fields |= {key: getattr(attempt, key) for key in ("reason", "exit_code", "energy_uj")}
            fields["cause"] = attempt.cause or None
            if attempt.work is not None:
                fields["judging"] = Judging(command=attempt.work.command)
        return Process(**fields, outcome="finished", is_in_batch=True)


def _processes(result: TaskResult) -> Iterator[tuple[int, str, TaskAttempt]]:
    """Yields the number and the result's ID of each process that an attempt names."""
    for attempt in result.history:
        yield attempt.pid, attempt.result_id, attempt
        if attempt.work is not None and attempt.work.judge_pid:
            yield attempt.work.judge_pid, attempt.work.judge_result_id, attempt


def _with_numbers(attempt: TaskAttempt, numbers: dict[tuple[int, str], int]) -> TaskAttempt:
    if (work := attempt.work) is not None:
        pid = numbers.get((work.judge_pid, work.judge_result_id), 0)
        work = replace(work, judge_pid=pid, judge_result_id="")
    pid = numbers.get((attempt.pid, attempt.result_id), 0)
    return replace(attempt, pid=pid, result_id="", work=work)


def _renumbered(content: bytes, directory: str, log: _Log) -> bytes:
    """Leaves a damaged record for its reader to report."""
    with suppress(ValueError, RecursionError):
        if directory == CALLS_STREAM:
            pid, call = msgspec.json.decode(content, type=tuple[int, msgspec.Raw])
            return msgspec.json.encode((log.numbers.get(pid, pid), call)) + b"\n"
        entry = msgspec.msgpack.decode(content, type=Entry)
        return msgspec.msgpack.encode(replace(entry, pid=log.numbers.get(entry.pid, entry.pid)))
    return content
