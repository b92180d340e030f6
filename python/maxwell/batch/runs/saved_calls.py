"""Lists a saved run's model calls and exchanges, like a node's `calls` and `transcript` routes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.records.api.call_log import CALLS_STREAM, CallLogDecoder
from maxwell.records.call_list import CallGap, ModelCall
from maxwell.records.log_files import frame
from maxwell.records.transcript_log import TRANSCRIPTS_STREAM, read_transcript

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from maxwell.batch.runs.saved_run import SavedRun
    from maxwell.records.api.models import Process
    from maxwell.records.task_results import Task
    from maxwell.records.transcript import Exchange


def job_calls(run: SavedRun, job: Process) -> Iterator[ModelCall | CallGap]:
    """Yields the calls of a job, across its restarts."""
    if (lost := job.restarts - len(job.attempts.pids)) > 0:
        yield CallGap(f"attempts before attempt {lost + 1} are not retained")
    yield from _decode(run, (*job.attempts.pids, job.pid))


def task_calls(run: SavedRun, task: Task) -> Iterator[ModelCall | CallGap]:
    """Yields the calls of all attempts of a task."""
    result = task.result
    if len(result.pids) < result.attempts:
        yield CallGap(f"{task.name}: some of its earlier attempts are not available")
    # The log of a job that ran only a judge begins with that of its attempt.
    listed: set[ModelCall] = set()
    for pid in dict.fromkeys(result.pids):
        in_earlier_logs = frozenset(listed)
        for item in _decode(run, [pid]):
            if isinstance(item, CallGap):
                yield CallGap(f"{task.name}: {item.reason}")
            elif item not in in_earlier_logs:
                listed.add(item)
                yield replace(item, job=task.name)
    if result.calls and not listed:
        yield CallGap(f"{task.name}: its call log is missing")


def _decode(run: SavedRun, pids: Iterable[int]) -> Iterator[ModelCall | CallGap]:
    decoder = CallLogDecoder()
    for pid in dict.fromkeys(pids):
        for stream, content in run.frames(pid, CALLS_STREAM):
            yield from decoder.feed(frame(stream, content))
    yield from decoder.finish()


def job_transcript(run: SavedRun, job: Process) -> Iterator[Exchange | CallGap]:
    """Yields the exchanges of a job, across its restarts."""
    if job.has_transcripts and (lost := job.restarts - len(job.attempts.pids)) > 0:
        yield CallGap(f"attempts before attempt {lost + 1} are not retained")
    yield from _decode_transcript(run, (*job.attempts.pids, job.pid))


def batch_transcript(run: SavedRun, tasks: Iterable[Task]) -> Iterator[Exchange | CallGap]:
    for task in tasks:
        for item in _decode_transcript(run, task.result.pids):
            if isinstance(item, CallGap):
                yield CallGap(f"{task.name}: {item.reason}")
            else:
                yield replace(item, job=task.name)


def _decode_transcript(run: SavedRun, pids: Iterable[int]) -> Iterator[Exchange | CallGap]:
    """The transcript of a job that ran only a judge begins with that of its attempt."""
    logs = (run.frames(pid, TRANSCRIPTS_STREAM) for pid in dict.fromkeys(pids))
    listed: set[str] = set()
    for item in read_transcript(frame(*part) for log in logs for part in log):
        if isinstance(item, CallGap):
            yield item
        elif item.id not in listed:
            listed.add(item.id)
            yield item
