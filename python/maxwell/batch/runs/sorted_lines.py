"""Reads a sorted JSON Lines file, whose order is its index."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Generic, TypeVar

import msgspec

from maxwell.batch.runs.results import RECORD_BYTES_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from maxwell.records.run_files import RunFiles

T = TypeVar("T")


class SortedLines(Generic[T]):
    """An untrusted file of records. Several iterations can be in progress at once.

    Raises:
        ConfigError: MX1002 if the file is missing or damaged.
    """

    def __init__(self, files: RunFiles, name: str, kind: type[T]) -> None:
        self._files = files
        self._name = name
        self._decoder = msgspec.json.Decoder(kind)
        self._file = files.require(name)
        self.size_bytes = os.fstat(self._file.fileno()).st_size

    def close(self) -> None:
        self._file.close()

    def records(self, start: int = 0) -> Iterator[T]:
        """Yields the records from the line that begins at an offset."""
        while line := self._line(start):
            start += len(line)
            yield self._decode(line)

    def skipping(self, is_before: Callable[[T], bool]) -> Iterator[T]:
        """Yields the records from the first that is not `is_before`, found by bisection."""
        low, high = 0, self.size_bytes  # `low` is always the beginning of a line.
        while low < high:
            middle = (low + high) // 2
            start = low if middle == low else middle - 1 + len(self._line(middle - 1))
            line = self._line(start) if start < high else b""
            if line and is_before(self._decode(line)):
                low = start + len(line)
            else:
                high = middle
        return self.records(low)

    def _line(self, start: int) -> bytes:
        try:
            self._file.seek(start)
            line = self._file.readline(RECORD_BYTES_MAX)
        except OSError as error:
            raise self._files.error(self._name, error.strerror) from error
        if line and not line.endswith(b"\n"):
            raise self._files.error(self._name, "a line is incomplete or too long")
        return line

    def _decode(self, line: bytes) -> T:
        try:
            return self._decoder.decode(line)
        except (ValueError, RecursionError, msgspec.MsgspecError) as error:
            raise self._files.error(self._name, error) from error
