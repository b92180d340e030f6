"""Lists the requests and replies in a saved run, as a node's `transcript` route does."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.records.call_list import CallGap
from maxwell.records.log_files import frame
from maxwell.records.transcript_log import TRANSCRIPTS_STREAM, read_transcript

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from maxwell.batch.runs.saved_run import SavedRun
    from maxwell.records.api.models import Process
    from maxwell.records.task_results import Task
    from maxwell.records.transcript import Exchange


def job_transcript(run: SavedRun, job: Process) -> Iterator[Exchange | CallGap]:
    """Yields the exchanges of a job, across its restarts."""
    if job.has_transcripts and (lost := job.restarts - len(job.attempts.pids)) > 0:
        yield CallGap(f"attempts before attempt {lost + 1} are not retained")
    yield from _decode(run, (*job.attempts.pids, job.pid))


def batch_transcript(run: SavedRun, tasks: Iterable[Task]) -> Iterator[Exchange | CallGap]:
    """Yields the exchanges of all attempts of each task."""
    for task in tasks:
        for item in _decode(run, task.result.pids):
            if isinstance(item, CallGap):
                yield CallGap(f"{task.name}: {item.reason}")
            else:
                yield replace(item, job=task.name)


def _decode(run: SavedRun, pids: Iterable[int]) -> Iterator[Exchange | CallGap]:
    """The transcript of a job that ran only a judge begins with that of its attempt."""
    logs = (run.frames(pid, TRANSCRIPTS_STREAM) for pid in dict.fromkeys(pids))
    listed: set[str] = set()
    for item in read_transcript(frame(*part) for log in logs for part in log):
        if isinstance(item, CallGap):
            yield item
        elif item.id not in listed:
            listed.add(item.id)
            yield item
