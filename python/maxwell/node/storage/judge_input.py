"""Extracts a command's standard output from its log, for its judge to read."""

from __future__ import annotations

import errno
import hashlib
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final

from maxwell.engine.core.judge_output import DIGEST_LENGTH
from maxwell.records.log_files import (
    NOTE,
    STDERR,
    STDOUT,
    LogPosition,
    has_log,
    open_segments,
    segment_frames,
)

if TYPE_CHECKING:
    from maxwell.records.judging import KeptAttempt

OUTPUT_GONE: Final = "its output is gone"


class OutputLostError(OSError):
    """The log lacks some of the output for good."""

    def __init__(self, reason: str) -> None:
        super().__init__(errno.EIO, reason)


def copy_stdout(log: Path, target: IO[bytes], *, logged_bytes: int) -> str:
    """Copies all of the stdout in a log, and returns its digest.

    Both streams have written at least `logged_bytes` to the log.

    Raises:
        OutputLostError: the log is missing, cut short or rotated, or has a gap.
        OSError: the copy failed.
    """
    digest = hashlib.sha256()
    found_bytes = 0
    for segment in open_segments(log):
        position = LogPosition.read(segment) or LogPosition()
        if position.bytes[STDOUT] > target.tell():
            raise OutputLostError("its log has only the end of its output")
        found_bytes = position.bytes[STDOUT] + position.bytes[STDERR]
        for stream, content in segment_frames(segment):
            if stream == NOTE:
                raise OutputLostError("some of the job's output could not be logged")
            found_bytes += len(content)
            if stream == STDOUT:
                target.write(content)
                digest.update(content)
    if found_bytes < logged_bytes:
        raise OutputLostError(OUTPUT_GONE)
    return digest.hexdigest()[:DIGEST_LENGTH]


def copy_kept_stdout(kept: KeptAttempt, target: IO[bytes]) -> str:
    """Like `copy_stdout`, for an attempt that is judged again."""
    if not kept.log:
        return hashlib.sha256().hexdigest()[:DIGEST_LENGTH]
    if not has_log(log := Path(kept.log)):
        raise OutputLostError(OUTPUT_GONE)
    return copy_stdout(log, target, logged_bytes=kept.log_bytes)
