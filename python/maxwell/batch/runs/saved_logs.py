"""Reads the logs of a saved run, which may be damaged or crafted, and writes those of a copy."""

from __future__ import annotations

import os
from collections import defaultdict
from io import BytesIO
from typing import TYPE_CHECKING, BinaryIO, Final, Self

from maxwell.records.api.state_dir import LOGS_DIR
from maxwell.records.log_files import HEADER_BYTES, NOTE, STDERR, LogPosition, frame, log_path
from maxwell.records.log_packs import GROUP_SIZE, PACKED_BYTES_MAX, LogPacks, pack_name, read_packed
from maxwell.records.run_directory import NODE_DIR

if TYPE_CHECKING:
    from collections.abc import Generator, Iterable, Iterator
    from pathlib import Path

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
    for segment_name, segment in log_segments(files, name, bytes_max):
        with segment:
            try:
                if (position := LogPosition.read(segment)) is None:
                    continue
                if (skipped := position.size - offset) > 0:
                    yield NOTE, f"log rotated: skipped {skipped} bytes of older output\n".encode()
                offset = position.size + (yield from _segment_frames(segment))
            except OSError as error:
                raise files.error(segment_name, error.strerror) from error


def log_segments(files: RunFiles, name: str, bytes_max: int) -> Iterator[tuple[str, BinaryIO]]:
    """Opens a log's segments, oldest first, and yields each with the name of its file."""
    has_file = False
    for segment_name in (f"{name}.1", name):
        if (segment := files.open(segment_name, bytes_max)) is not None:
            has_file = True
            yield segment_name, segment
    folder, _, leaf = name.rpartition("/")
    if has_file or not (number := leaf.partition(".")[0]).isdecimal():
        return
    name = f"{folder}/{pack_name(int(number))}"
    if (pack := files.open(name)) is not None:
        with pack:
            try:
                log = read_packed(pack.fileno(), int(number))
            except OSError as error:
                raise files.error(name, error.strerror) from error
        yield name, BytesIO(log)


def _segment_frames(segment: BinaryIO) -> Generator[tuple[int, bytes], None, int]:
    """Returns the size of the segment's frames."""
    start = segment.tell()
    size_bytes = left = segment.seek(0, os.SEEK_END) - start
    segment.seek(start)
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


class LogCopies:
    """Writes logs to a new run directory, in as few files as a node would. Use it in `with`.

    Every method can raise `OSError`.
    """

    def __init__(self, run_directory: Path) -> None:
        self._root = run_directory / NODE_DIR / LOGS_DIR
        self._small = defaultdict[str, dict[int, bytes]](dict)
        """The logs that wait to be packed, by their subdirectory."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is None:
            for directory, logs in self._small.items():
                for pid, log in logs.items():
                    log_path(self._folder(directory), pid).write_bytes(log)

    def add(self, pid: int, directory: str, frames: Iterable[tuple[int, bytes]]) -> None:
        """Stores what `SavedRun.frames` will yield for a PID and a subdirectory."""
        log = bytearray()
        encoded = (frame(stream, content) for stream, content in frames)
        for part in encoded:
            log += part
            if len(log) > PACKED_BYTES_MAX:
                with log_path(self._folder(directory), pid).open("wb") as file:
                    file.write(log)
                    file.writelines(encoded)
                return
        if not log:
            return
        self._small[directory][pid] = bytes(log)
        if len(self._small[directory]) >= GROUP_SIZE:
            LogPacks(self._folder(directory)).add(self._small.pop(directory), is_durable=False)

    def _folder(self, directory: str) -> Path:
        (folder := self._root / directory).mkdir(parents=True, exist_ok=True)
        return folder
