"""Reads the logs of a saved run, which no longer grow, and may be damaged or crafted."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, BinaryIO, Final

from maxwell.api.log_files import HEADER_BYTES, NOTE, STDERR, LogPosition
from maxwell.api.state_dir import LOGS_DIR
from maxwell.records.run_directory import NODE_DIR

if TYPE_CHECKING:
    from collections.abc import Generator, Iterator

    from maxwell.records.run_files import RunFiles

SEGMENT_BYTES_MAX: Final = 128 << 20
"""Twice a full transcript. Only the output of a single job, which is attached, can be larger."""
_DAMAGED: Final = b"the rest of this log is damaged\n"


def log_name(pid: int, directory: str = "") -> str:
    """Returns the path of a log's newest segment in a run directory."""
    return "/".join(filter(None, [NODE_DIR, LOGS_DIR, directory, f"{pid}.log"]))


def read_frames(files: RunFiles, name: str, bytes_max: int) -> Iterator[tuple[int, bytes]]:
    """Yields the frames of both segments, with a note for each gap. A missing log is empty."""
    offset = 0
    for segment_name in (f"{name}.1", name):
        if (segment := files.open(segment_name, bytes_max)) is None:
            continue
        with segment:
            try:
                if (position := LogPosition.read(segment)) is None:
                    continue
                if (skipped := position.size - offset) > 0:
                    yield NOTE, f"log rotated: skipped {skipped} bytes of older output\n".encode()
                offset = position.size + (yield from _segment_frames(segment))
            except OSError as error:
                raise files.error(segment_name, error.strerror) from error


def _segment_frames(segment: BinaryIO) -> Generator[tuple[int, bytes], None, int]:
    """Returns the size of the segment's frames."""
    size_bytes = left = os.fstat(segment.fileno()).st_size - segment.tell()
    while left > 0:
        header = segment.read(HEADER_BYTES)
        length = int.from_bytes(header[1:], "big")
        left -= HEADER_BYTES + length
        # No note is empty, so zeros, as in a sparse file, end the log at once.
        is_valid = any(header) and header[0] <= STDERR and length <= SEGMENT_BYTES_MAX
        if left < 0 or not is_valid:
            yield NOTE, _DAMAGED
            break
        yield header[0], segment.read(length)
    return size_bytes
