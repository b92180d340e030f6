"""Holds the planned results of up to a million tasks, in a twentieth of the memory of objects."""

from __future__ import annotations

import zlib
from array import array
from collections.abc import Mapping
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.records.task_results import TaskResult

if TYPE_CHECKING:
    from collections.abc import Iterator

_RAW_WINDOW_BITS: Final = -12
_MEMORY_LEVEL: Final = 4
"""With zlib's defaults, setting up takes longer than compressing a result."""
_decode: Final = msgspec.json.Decoder(TaskResult).decode


class PackedResults(Mapping[int, TaskResult]):
    """Results by index, in the order of `add`. Each is compressed against the first."""

    def __init__(self) -> None:
        self._first = b""
        self._data = bytearray()
        self._ends = array("Q", [0])
        self._indexes = array("I")
        self._numbers = array("I")
        """The position of each index in `_ends`; 0 if it has no result."""

    def add(self, index: int, result: TaskResult) -> None:
        encoded = msgspec.json.encode(result)
        self._first = self._first or encoded
        packer = zlib.compressobj(wbits=_RAW_WINDOW_BITS, memLevel=_MEMORY_LEVEL, zdict=self._first)
        self._data += packer.compress(encoded) + packer.flush()
        self._numbers.extend(0 for _ in range(len(self._numbers), index + 1))
        self._numbers[index] = len(self._ends)
        self._ends.append(len(self._data))
        self._indexes.append(index)

    def __getitem__(self, index: int) -> TaskResult:
        if not (0 <= index < len(self._numbers) and (number := self._numbers[index])):
            raise KeyError(index)
        packed = self._data[self._ends[number - 1] : self._ends[number]]
        return _decode(zlib.decompressobj(_RAW_WINDOW_BITS, self._first).decompress(packed))

    def __iter__(self) -> Iterator[int]:
        return iter(self._indexes)

    def __len__(self) -> int:
        return len(self._indexes)
