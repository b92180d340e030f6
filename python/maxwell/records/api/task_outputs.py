"""Splits an attempt's log into the output of its command and that of its latest judge.

A judge writes everything to stderr, so the log's stdout is the command's. An empty stderr frame, or
the notice of a job that only judges, precedes each judge's part of stderr.
"""

from __future__ import annotations

import re
from contextlib import closing
from typing import TYPE_CHECKING, Final

from maxwell.records.api.log_reader import LogFormat, LogReader
from maxwell.records.api.output_text import OutputText, mark
from maxwell.records.log_files import NOTE, STDERR, STDOUT, FrameDecoder
from maxwell.records.old_batches import was_judged_of_old
from maxwell.records.task_results import TaskOutputs

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from maxwell.records.api.models import Process
    from maxwell.records.task_results import TaskAttempt

JUDGE_START: Final = b""
"""The content of the stderr frame that precedes a judge's output."""
EXPIRED: Final = "the log has expired"
_INCOMPLETE: Final = "the rest of the log is missing"
_UNSEPARATED: Final = "this may begin with the job's standard error"
_NOTICE: Final = re.compile(rb"maxwell: judging attempt \d+ again\n")
_ANSWER_PART: Final = (STDOUT, b"")

_Frame = tuple[int, bytes]


def judging_notice(attempt_number: int) -> bytes:
    """Returns the stderr frame that follows an attempt's log in that of a job that only judges."""
    return f"maxwell: judging attempt {attempt_number} again\n".encode()


def has_judge(batch: Process) -> bool:
    return bool(batch.batch and batch.batch.has_judge)


def was_judged(attempt: TaskAttempt, *, has_judge: bool) -> bool:
    """Returns whether an attempt reached its judge."""
    return was_judged_of_old(attempt) if attempt.work is None else has_judge


def missing_outputs(reason: str, attempt: TaskAttempt, *, has_judge: bool) -> TaskOutputs:
    """Returns the outputs of an attempt whose log cannot be read."""
    judge = mark(reason) if was_judged(attempt, has_judge=has_judge) else ""
    return TaskOutputs(job=mark(reason), judge=judge)


def read_outputs(
    log: Path,
    attempt: TaskAttempt,
    *,
    has_judge: bool,
    logged_bytes: int = 0,
    length_max: int | None = None,
) -> TaskOutputs:
    """Reads a log on this machine with `split_log`. A silent job has no file."""
    try:
        return split_log(
            _frames(log),
            attempt,
            has_judge=has_judge,
            logged_bytes=logged_bytes,
            length_max=length_max,
        )
    except OSError as error:
        reason = f"failed to read the log: {error.strerror}"
        return missing_outputs(reason, attempt, has_judge=has_judge)


def split_log(
    frames: Iterable[_Frame],
    attempt: TaskAttempt,
    *,
    has_judge: bool,
    logged_bytes: int = 0,
    length_max: int | None = None,
) -> TaskOutputs:
    """Returns the outputs in an attempt's log, as a `LogSplitter` does."""
    splitter = LogSplitter(attempt, has_judge=has_judge, length_max=length_max)
    splitter.add(frames)
    return splitter.finish(logged_bytes)


class LogSplitter:
    """Collects the outputs in an attempt's log, with a mark for each of its notes.

    Args:
        attempt: the attempt whose `latest_pid` wrote the log.
        has_judge: whether the batch has a judge.
        length_max: the number of characters to which each output is shortened, if any.
    """

    def __init__(
        self, attempt: TaskAttempt, *, has_judge: bool, length_max: int | None = None
    ) -> None:
        self._was_judged = was_judged(attempt, has_judge=has_judge)
        self._length_max = length_max
        self._answer = OutputText(length_max)
        self._log: list[_Frame] = []
        """The frames so far, with `_ANSWER_PART` for each series of stdout frames."""
        self._size_bytes = 0
        self._has_judge_started = False

    def add(self, frames: Iterable[_Frame]) -> None:
        """Takes in the next frames, including empty ones."""
        for stream, data in frames:
            self._size_bytes += len(data)
            self._has_judge_started |= self._was_judged and is_judge_start(stream, data)
            if stream == NOTE and not self._has_judge_started:
                self._answer.add_note(data)
            if stream != STDOUT:
                self._log.append((stream, data))
                continue
            # Only a command writes to stdout, even after a frame that imitates a judge's start.
            self._answer.add(data)
            if self._log[-1:] != [_ANSWER_PART]:
                self._log.append(_ANSWER_PART)

    def finish(self, logged_bytes: int = 0) -> TaskOutputs:
        """Returns the outputs. A log with less than the process's `logged_bytes` is incomplete."""
        if self._size_bytes < logged_bytes and all(stream != NOTE for stream, _ in self._log):
            self.add([(NOTE, _INCOMPLETE.encode())])
        command, judge = _separate(self._log) if self._was_judged else (self._log, [])
        return TaskOutputs(
            job=self._answer.finish(), job_errors=self._errors(command), judge=self._errors(judge)
        )

    def _errors(self, frames: Iterable[_Frame]) -> str:
        text = OutputText(self._length_max)
        for stream, data in frames:
            if stream == STDERR:
                text.add(data)
            elif stream == NOTE:
                text.add_note(data)
        return text.finish()


def _separate(log: list[_Frame]) -> tuple[list[_Frame], list[_Frame]]:
    """Returns the frames of the command, and those of its latest judge."""
    starts = [place for place, frame in enumerate(log) if is_judge_start(*frame)]
    if starts:
        return log[: starts[0]], log[starts[-1] + 1 :]
    # The judge was silent, rotation has deleted its start, or an earlier release wrote the log.
    end = max((place + 1 for place, (stream, _) in enumerate(log) if stream == STDOUT), default=0)
    rest = log[end:]
    command = log[:end] + [frame for frame in rest if frame[0] == NOTE]
    if any(stream == STDERR for stream, _ in rest):
        rest.insert(0, (NOTE, _UNSEPARATED.encode()))
    return command, rest


def is_judge_start(stream: int, data: bytes) -> bool:
    return stream == STDERR and (data == JUDGE_START or _NOTICE.fullmatch(data) is not None)


def _frames(log: Path) -> Iterator[_Frame]:
    decoder = FrameDecoder()
    with closing(LogReader(log, LogFormat())) as reader:
        while (chunk := reader.read()) is not None:
            yield from decoder.feed(chunk)
