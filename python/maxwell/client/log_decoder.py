"""Decodes a framed process log into text lines or separate output streams."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.records.log_files import STDERR, STDOUT, FrameDecoder

if TYPE_CHECKING:
    from collections.abc import Iterator


class LineDecoder:
    """Decodes log frames into lines, buffering partial lines per stream."""

    def __init__(self) -> None:
        self._frames = FrameDecoder()
        self._partial: dict[int, bytes] = {}

    def feed(self, data: bytes) -> Iterator[str]:
        """Yields the lines that `data` completes, without line terminators."""
        for stream, content in self._frames.feed(data):
            *lines, rest = (self._partial.pop(stream, b"") + content).split(b"\n")
            if rest:
                self._partial[stream] = rest
            yield from map(_text, lines)

    def finish(self) -> Iterator[str]:
        """Yields any remaining unterminated lines."""
        yield from map(_text, self._partial.values())
        self._partial.clear()


class OutputCollector:
    """Collects stdout and stderr separately from a framed log."""

    def __init__(self) -> None:
        self._frames = FrameDecoder()
        self._chunks: dict[int, list[bytes]] = {STDOUT: [], STDERR: []}

    def feed(self, data: bytes) -> None:
        for stream, content in self._frames.feed(data):
            self._chunks.get(stream, []).append(content)

    def streams(self) -> tuple[bytes, bytes]:
        """Returns standard output and standard error."""
        return b"".join(self._chunks[STDOUT]), b"".join(self._chunks[STDERR])


def _text(line: bytes) -> str:
    return line.removesuffix(b"\r").decode("utf-8", "replace")
