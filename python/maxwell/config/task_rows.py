"""The rows of a task list, held as JSON. Short values take a tenth of the memory of objects."""

from __future__ import annotations

from array import array
from collections.abc import Sequence
from io import BytesIO
from itertools import accumulate
from typing import TYPE_CHECKING, Final, cast, overload

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

_encode: Final = msgspec.json.Encoder(enc_hook=str.__str__).encode
"""Also accepts subclasses of `str`."""
_decode: Final = msgspec.json.Decoder(list[str]).decode


class EncodedRows(Sequence[list[str]]):
    """A sequence of rows that can only grow. Each access returns a new list.

    >>> rows = EncodedRows([["a", "1"], ["b", "2"]])
    >>> rows[-1], rows.json(), rows.size_bytes
    (['b', '2'], b'[["a","1"],["b","2"]]', 20)
    """

    def __init__(self, rows: Iterable[Sequence[str]] = ()) -> None:
        self.lines = bytearray()
        """The rows as JSON Lines."""
        self._starts = array("Q", [0])
        for row in rows:
            self.append(row)

    @classmethod
    def of_lines(cls, lines: bytes) -> EncodedRows:
        """Returns the rows that have these `lines`."""
        rows = cls()
        rows.lines += lines
        rows._starts.extend(accumulate(map(len, BytesIO(lines))))
        return rows

    def append(self, row: Sequence[str]) -> None:
        """Adds a row, or raises `UnicodeEncodeError` for a lone surrogate."""
        self.lines += _encode(row) + b"\n"
        self._starts.append(len(self.lines))

    @property
    def size_bytes(self) -> int:
        return len(self.lines)

    def json(self) -> bytes:
        """Returns the rows as one array."""
        return b"[%b]" % self.lines[:-1].replace(b"\n", b",")

    def __len__(self) -> int:
        return len(self._starts) - 1

    @overload
    def __getitem__(self, index: int) -> list[str]: ...

    @overload
    def __getitem__(self, index: slice) -> EncodedRows: ...

    def __getitem__(self, index: int | slice) -> list[str] | EncodedRows:
        positions = range(len(self))
        if isinstance(index, slice):
            return EncodedRows(map(self._row, positions[index]))
        return self._row(positions[index])

    def __iter__(self) -> Iterator[list[str]]:
        return map(self._row, range(len(self)))

    def __eq__(self, other: object) -> bool:
        if isinstance(other, EncodedRows):
            return self.lines == other.lines
        return isinstance(other, list) and list(self) == cast("list[object]", other)

    __hash__ = None  # pyright: ignore[reportAssignmentType] - it can change

    def __repr__(self) -> str:
        return f"EncodedRows({list(self)!r})"

    def _row(self, position: int) -> list[str]:
        return _decode(self.lines[self._starts[position] : self._starts[position + 1]])


def rows_as_json(value: object) -> msgspec.Raw:
    """The `enc_hook` with which msgspec writes `EncodedRows` as a JSON array."""
    if not isinstance(value, EncodedRows):
        raise TypeError(f"cannot encode an object of type {type(value).__name__}")
    return msgspec.Raw(value.json())
