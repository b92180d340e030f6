"""Decodes a task file in pieces, because one emoji makes a string take four bytes a character."""

from __future__ import annotations

import io
from typing import TYPE_CHECKING, Final

from maxwell.client.task_lists.rows import LINE_LENGTH_MAX
from maxwell.config.text_file import decode_text, find_encoding

if TYPE_CHECKING:
    import re
    from collections.abc import Iterator

_BLOCK_LENGTH: Final = 1 << 16


class Text:
    """The text of a file, with LF as its line break. Invalid text raises `ConfigError` (MX1002)."""

    def __init__(self, data: bytes, name: str) -> None:
        self._bom, self._encoding = find_encoding(data)
        self._data = data.removesuffix("\x1a".encode(self._encoding))  # DOS's end-of-file mark.
        self.length = self.line_breaks = 0
        self.first_character = ""
        """The first that is not white space."""
        try:
            for block in self.blocks():
                if "\0" in block:
                    break
                self.first_character = self.first_character or block.lstrip()[:1]
                self.length += len(block)
                self.line_breaks += block.count("\n")
            else:
                return
        except UnicodeDecodeError:
            pass
        decode_text(data, name=name)  # Its error says where the fault is.

    def open(self) -> io.TextIOWrapper:
        stream = io.BytesIO(self._data)
        stream.seek(len(self._bom))
        return io.TextIOWrapper(stream, self._encoding)

    def blocks(self) -> Iterator[str]:
        """Yields whole lines, except that it may cut one that exceeds `LINE_LENGTH_MAX`."""
        stream = self.open()
        while block := stream.read(_BLOCK_LENGTH):
            yield block + stream.readline(LINE_LENGTH_MAX + 1)

    def find_all(self, pattern: re.Pattern[str]) -> Iterator[str]:
        """Yields the matches in each block."""
        for block in self.blocks():
            yield from pattern.findall(block)

    def json(self) -> memoryview:
        """Returns JSON with the same structure, although its strings may differ."""
        if self._encoding == "utf-8":
            return memoryview(self._data)[len(self._bom) :]
        outline = bytearray()
        for block in self.blocks():
            outline += block.encode("ascii", "replace")
        return memoryview(outline)
