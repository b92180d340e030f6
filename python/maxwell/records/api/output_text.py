"""Collects the text of an output, or only its two ends."""

from __future__ import annotations

import codecs
from typing import Final

_MARK_LENGTH_MAX: Final = 50
"""A text that exceeds its limit by no more stays whole, so none is shortened twice."""


def mark(reason: str) -> str:
    """Returns the text that stands where output is missing."""
    return f"[maxwell: {reason}]"


def shortened(text: str, length_max: int) -> str:
    """Returns a text's two ends, with a mark between them."""
    return _joined(text, text, len(text), length_max)


class OutputText:
    r"""Decodes an output as it arrives. An invalid byte becomes `\xNN`.

    With a `length_max`, the text is `shortened`, and takes a constant amount of memory.
    """

    def __init__(self, length_max: int | None = None) -> None:
        self._length_max = length_max
        self._decoder = codecs.getincrementaldecoder("utf-8")("backslashreplace")
        self._parts: list[str] = []
        self._length = 0
        self._end = ""
        self._is_line_open = False

    def add(self, data: bytes, *, is_last: bool = False) -> None:
        if data:
            self._is_line_open = not data.endswith(b"\n")
        text = self._decoder.decode(data, is_last)
        if self._length_max is None or self._length <= self._length_max + _MARK_LENGTH_MAX:
            self._parts.append(text)
        if self._length_max is not None:
            self._end = (self._end + text)[-self._length_max :]
        self._length += len(text)

    def add_note(self, note: bytes) -> None:
        """Adds a mark on a line of its own."""
        start = "\n" if self._is_line_open else ""
        self.add(f"{start}{mark(note.decode(errors='replace').strip())}\n".encode())

    def finish(self) -> str:
        self.add(b"", is_last=True)
        start = "".join(self._parts)
        if self._length_max is None:
            return start
        return _joined(start, self._end, self._length, self._length_max)


def _joined(start: str, end: str, length: int, length_max: int) -> str:
    if length <= length_max + _MARK_LENGTH_MAX:
        return start
    half = length_max // 2
    return start[:half] + mark(f"{length - 2 * half:,} characters omitted") + end[-half:]
