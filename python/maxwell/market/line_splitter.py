"""Splits a chunked byte stream into lines, using bounded memory.

Lines over a limit, by default 4 KiB, are counted and discarded entirely, so they earn no reward.
Each invalid UTF-8 sequence becomes U+FFFD.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.config.result_verifier_options import LINE_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator


class LineSplitter:
    """Reassembles the lines of one output stream. Buffers at most one line between calls."""

    def __init__(self, line_bytes_max: int = LINE_BYTES_MAX) -> None:
        self._line_bytes_max = line_bytes_max
        self._partial = bytearray()
        self._overflowed = False
        self.too_long = 0
        """Number of lines discarded for exceeding the length limit."""

    def feed(self, data: bytes) -> list[str]:
        """Returns the lines that `data` completes, without line ends. O(len(data))."""
        return list(self.iter_lines(data))

    def iter_lines(self, data: bytes, *, after_gap: bool = False) -> Iterator[str]:
        """Lazily yields the lines that `data` completes, so the caller can pause between them.

        Exhaust the iterator before consuming the next chunk.

        Args:
            after_gap: whether preceding data was dropped. The line spanning the gap is discarded.
        """
        if after_gap:
            self._overflowed = True
            self._partial.clear()
        start = 0
        while (end := data.find(b"\n", start)) >= 0:
            self._append(data[start:end])
            yield from self._take()
            start = end + 1
        self._append(data[start:])

    def finish(self) -> list[str]:
        """Returns the unterminated last line, if any. Call at the end of the stream."""
        return self._take() if self._partial or self._overflowed else []

    def _append(self, piece: bytes) -> None:
        if self._overflowed:
            return
        # One byte more than the limit, for the carriage return before a line feed.
        if len(self._partial) + len(piece) > self._line_bytes_max + 1:
            self._overflowed = True
            self._partial.clear()
            return
        self._partial += piece

    def _take(self) -> list[str]:
        line = bytes(self._partial).removesuffix(b"\r")
        self._partial.clear()
        if self._overflowed or len(line) > self._line_bytes_max:
            self._overflowed = False
            self.too_long += 1
            return []
        return [decode_line(line)]


def decode_line(line: bytes) -> str:
    """Returns a line as text; invalid UTF-8 becomes U+FFFD."""
    return line.decode(errors="replace")
