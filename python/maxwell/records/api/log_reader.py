"""Reads a process log while the engine appends to it, rotates it and packs it."""

from __future__ import annotations

import os
from contextlib import ExitStack, suppress
from io import BytesIO
from typing import TYPE_CHECKING, BinaryIO, Final, NamedTuple

from maxwell.records.log_files import (
    HEADER_BYTES,
    NOTE,
    STDERR,
    STDOUT,
    FrameDecoder,
    LogPosition,
    frame,
    packed_log,
    rotated_path,
)

if TYPE_CHECKING:
    from pathlib import Path

READ_BYTES: Final = 64 << 10


class LogFormat(NamedTuple):
    """Selects the streams to return (None for all) and whether to strip frame headers."""

    stream: int | None = None
    as_text: bool = False

    def encode(self, stream: int, data: bytes) -> bytes:
        """Encodes one frame; empty if its stream is not selected."""
        if self.stream not in (None, stream):
            return b""
        return data if self.as_text else frame(stream, data)

    def note(self, text: str) -> bytes:
        """Encodes a daemon message."""
        return self.encode(NOTE, f"{text}\n".encode())

    def offset(self, position: LogPosition) -> int:
        """Converts a log position to a byte offset in the output that this format produces."""
        overhead = 0 if self.as_text else HEADER_BYTES
        return sum(
            position.bytes[stream] + overhead * position.frames[stream]
            for stream in (NOTE, STDOUT, STDERR)
            if self.stream in (None, stream)
        )


class LogReader:
    """Reads a log's segments in order. A missing log counts as empty.

    Each segment stays open until it has been read to the end, so rotation never splits a frame.
    `start` is an offset in the encoded output, including any output that rotation has deleted.
    """

    def __init__(self, path: Path, log_format: LogFormat, start: int = 0) -> None:
        self._path = path
        self._format = log_format
        self._start = start
        self._offset = 0  # How far it has read, counted like `start`.
        self._file: BinaryIO | None = None
        self._segment_start = -1  # Where in the whole log the last opened segment begins.
        self._frames = FrameDecoder()

    def read(self) -> bytes | None:
        """Returns the next chunk, which may be empty, or None at the current end of the log."""
        if self._file is None:
            return self._open_next()
        # Check before reading: the writer may append to the segment just before it rotates.
        is_complete = self._is_rotated(self._file)
        chunk = self._file.read(READ_BYTES)
        if not chunk:
            if not is_complete:
                return None
            self.close()
            return b""
        if self._format != LogFormat():
            chunk = b"".join(self._format.encode(*part) for part in self._frames.feed(chunk))
        skipped = max(0, self._start - self._offset)
        self._offset += len(chunk)
        return chunk[skipped:]

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None

    def _is_rotated(self, file: BinaryIO) -> bool:
        if isinstance(file, BytesIO):  # A log from a pack, which no longer grows.
            return True
        try:
            return not os.path.samestat(os.fstat(file.fileno()), self._path.stat())
        except FileNotFoundError:
            return True

    def _open_next(self) -> bytes | None:
        """Opens the oldest unread segment, and returns a message if output was deleted unread."""
        with ExitStack() as stack:
            files: list[BinaryIO] = []
            # In this order, a concurrent rotation or packing cannot hide a segment.
            for path in (self._path, rotated_path(self._path)):
                with suppress(FileNotFoundError):
                    files.append(stack.enter_context(path.open("rb", buffering=0)))
            unread: dict[int, tuple[BinaryIO, LogPosition]] = {}
            for file in files or [BytesIO(packed_log(self._path))]:
                position = LogPosition.read(file)
                if position is not None and position.size > self._segment_start:
                    unread[position.size] = file, position
            if not unread:
                return None
            self._segment_start = min(unread)
            file, position = unread[self._segment_start]
            self._file = os.fdopen(os.dup(file.fileno()), "rb", buffering=0) if files else file
        wanted = max(self._start, self._offset)
        self._offset = self._format.offset(position)
        if self._offset <= wanted:
            return b""
        return self._format.note(
            f"log rotated: skipped {self._offset - wanted} bytes of older output"
        )
