"""Extracts a command's standard output from its log, for its judge to read."""

from __future__ import annotations

import errno
import hashlib
from pathlib import Path
from typing import IO, TYPE_CHECKING, Final, NamedTuple

from maxwell.api.log_files import NOTE, STDERR, STDOUT, FrameDecoder, LogPosition, rotated_path
from maxwell.engine.core.judge_output import DIGEST_LENGTH

if TYPE_CHECKING:
    from maxwell.records.judging import KeptAttempt

OUTPUT_GONE: Final = "its output is gone"
NOT_LOGGED: Final = "some of the job's output could not be logged"
_READ_BYTES: Final = 1 << 20


class OutputLostError(OSError):
    """The log lacks some of the output for good."""

    def __init__(self, reason: str) -> None:
        super().__init__(errno.EIO, reason)


class CopiedOutput(NamedTuple):
    """Describes the standard output that a log had."""

    digest: str
    has_beginning: bool
    is_in_newest_segment: bool
    """Whether the log has not been rotated since the last of it was written."""


def copy_stdout(log: Path, target: IO[bytes], *, logged_bytes: int) -> CopiedOutput:
    """Copies the stdout in a log, to which both streams have written at least `logged_bytes`.

    Raises:
        OutputLostError: the log is missing or cut short, or has a gap.
        OSError: the copy failed.
    """
    digest = hashlib.sha256()
    found_bytes = 0
    has_beginning = True
    copied_before_segment = 0
    for path in (rotated_path(log), log):
        if not path.exists():
            continue
        with path.open("rb") as segment:
            position = LogPosition.read(segment) or LogPosition()
            copied_before_segment = target.tell()
            has_beginning &= position.bytes[STDOUT] <= copied_before_segment
            found_bytes = position.bytes[STDOUT] + position.bytes[STDERR]
            decoder = FrameDecoder()
            while data := segment.read(_READ_BYTES):
                for stream, content in decoder.feed(data):
                    if stream == NOTE:
                        raise OutputLostError(NOT_LOGGED)
                    found_bytes += len(content)
                    if stream == STDOUT:
                        target.write(content)
                        digest.update(content)
    if found_bytes < logged_bytes:
        raise OutputLostError(OUTPUT_GONE)
    is_in_newest_segment = target.tell() > copied_before_segment
    return CopiedOutput(digest.hexdigest()[:DIGEST_LENGTH], has_beginning, is_in_newest_segment)


def copy_kept_stdout(kept: KeptAttempt, target: IO[bytes]) -> CopiedOutput:
    """Like `copy_stdout`, but also fails if the attempt's first judge may have read more."""
    if not kept.log:
        digest = hashlib.sha256().hexdigest()[:DIGEST_LENGTH]
        return CopiedOutput(digest, has_beginning=True, is_in_newest_segment=False)
    if not (log := Path(kept.log)).exists():
        raise OutputLostError(OUTPUT_GONE)
    copied = copy_stdout(log, target, logged_bytes=kept.log_bytes)
    if not (copied.has_beginning or copied.is_in_newest_segment):
        raise OutputLostError("later output has displaced its standard output from the log")
    return copied
