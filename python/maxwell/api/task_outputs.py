"""Splits an attempt's log into the output of its command and that of its latest judge.

A judge writes everything to stderr, so the log's stdout is the command's. An empty stderr frame, or
the notice of a job that only judges, precedes each judge's part of stderr. Releases up to 0.5.0
wrote only the notice.
"""

from __future__ import annotations

import re
from contextlib import closing
from typing import TYPE_CHECKING, Final

from maxwell.api.log_files import NOTE, STDERR, STDOUT, FrameDecoder
from maxwell.api.log_reader import LogFormat, LogReader
from maxwell.records.old_scores import old_reason_names_judge
from maxwell.records.task_results import TaskOutputs

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence
    from pathlib import Path

    from maxwell.api.models import Process
    from maxwell.records.task_results import TaskAttempt

JUDGE_START: Final = b""
"""The content of the stderr frame that precedes a judge's output."""
EXPIRED: Final = "the log has expired"
_INCOMPLETE: Final = "the rest of the log is missing"
_UNSEPARATED: Final = "this may begin with the job's standard error"
_NOTICE: Final = re.compile(rb"maxwell: judging attempt \d+ again\n")

_Frame = tuple[int, bytes]


def judging_notice(attempt_number: int) -> bytes:
    """Returns the stderr frame that follows an attempt's log in that of a job that only judges."""
    return f"maxwell: judging attempt {attempt_number} again\n".encode()


def mark(reason: str) -> str:
    """Returns the text that stands where output is missing."""
    return f"[maxwell: {reason}]"


def has_judge(batch: Process) -> bool:
    return bool(batch.batch and batch.batch.has_judge)


def was_judged(attempt: TaskAttempt, *, has_judge: bool) -> bool:
    """Returns whether an attempt reached its judge. Up to 0.4.0, only a rejection recorded that."""
    if attempt.work is None:
        return not attempt.cause and old_reason_names_judge(attempt.reason)
    return has_judge


def missing_outputs(reason: str, attempt: TaskAttempt, *, has_judge: bool) -> TaskOutputs:
    """Returns the outputs of an attempt whose log cannot be read."""
    judge = mark(reason) if was_judged(attempt, has_judge=has_judge) else ""
    return TaskOutputs(job=mark(reason), judge=judge)


def read_outputs(
    log: Path, attempt: TaskAttempt, *, has_judge: bool, logged_bytes: int = 0
) -> TaskOutputs:
    """Reads a log on this machine, as `split_log` does. A silent job has no file."""
    try:
        return split_log(_frames(log), attempt, has_judge=has_judge, logged_bytes=logged_bytes)
    except OSError as error:
        reason = f"failed to read the log: {error.strerror}"
        return missing_outputs(reason, attempt, has_judge=has_judge)


def split_log(
    frames: Iterable[_Frame], attempt: TaskAttempt, *, has_judge: bool, logged_bytes: int = 0
) -> TaskOutputs:
    """Returns the outputs in an attempt's log, with a mark for each of its notes.

    Args:
        frames: all of the log, including empty frames.
        attempt: the attempt whose `latest_pid` wrote it.
        has_judge: whether the batch has a judge.
        logged_bytes: how much that process wrote, if known. A log with less is incomplete.
    """
    log = list(frames)
    has_notes = any(stream == NOTE for stream, _ in log)
    is_incomplete = not has_notes and sum(len(data) for _, data in log) < logged_bytes
    if is_incomplete:
        log.append((NOTE, _INCOMPLETE.encode()))
    command, judge = log, []
    if was_judged(attempt, has_judge=has_judge):
        command, judge = _separate(log)
    return TaskOutputs(
        job=_text(command, STDOUT), job_errors=_text(command, STDERR), judge=_text(judge, STDERR)
    )


def _separate(log: list[_Frame]) -> tuple[list[_Frame], list[_Frame]]:
    """Returns the frames of the command, and those of its latest judge."""
    starts = [place for place, frame in enumerate(log) if _is_judge_start(*frame)]
    if starts:
        # Only a command writes to stdout, even after a frame that imitates a judge's start.
        late_stdout = [frame for frame in log[starts[0] :] if frame[0] == STDOUT]
        return log[: starts[0]] + late_stdout, log[starts[-1] + 1 :]
    # The judge was silent, rotation has deleted its start, or an earlier release wrote the log.
    end = max((place + 1 for place, (stream, _) in enumerate(log) if stream == STDOUT), default=0)
    rest = log[end:]
    command = log[:end] + [frame for frame in rest if frame[0] == NOTE]
    if any(stream == STDERR for stream, _ in rest):
        rest.insert(0, (NOTE, _UNSEPARATED.encode()))
    return command, rest


def _is_judge_start(stream: int, data: bytes) -> bool:
    return stream == STDERR and (data == JUDGE_START or _NOTICE.fullmatch(data) is not None)


def _text(frames: Sequence[_Frame], wanted: int) -> str:
    r"""Joins one stream, with each note on a line of its own. An invalid byte becomes `\xNN`."""
    text = bytearray()
    for stream, data in frames:
        if stream == wanted:
            text += data
        elif stream == NOTE:
            if text and not text.endswith(b"\n"):
                text += b"\n"
            text += f"{mark(data.decode(errors='replace').strip())}\n".encode()
    return text.decode(errors="backslashreplace")


def _frames(log: Path) -> Iterator[_Frame]:
    decoder = FrameDecoder()
    with closing(LogReader(log, LogFormat())) as reader:
        while (chunk := reader.read()) is not None:
            yield from decoder.feed(chunk)
