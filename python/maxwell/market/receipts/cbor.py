"""The subset of deterministic CBOR (RFC 8949, section 4.2.1) used by receipts.

Encoding uses `cbor2`. Input is untrusted, so this module has its own strict, bounded decoder. It
accepts 64-bit unsigned and negative integers, byte and text strings, arrays, maps with ascending
unsigned keys, false, true, null and tag 18 (COSE_Sign1). It rejects everything else, including
indefinite lengths, non-minimal encodings, floats, other tags and deep nesting. Declared lengths are
checked against the remaining input before use. The `cbor2` decoder cannot restrict map keys to
integers, so arrays with equal hashes as keys take it quadratic time: 0.7 s for 120 KiB.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NoReturn

import cbor2

from maxwell.errors import BadReceipt

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

SIGN1_TAG: Final = 18
DEPTH_MAX: Final = 6
"""Maximum nesting depth. Valid receipts and statements nest at most 4 levels."""

type Value = int | bytes | str | bool | list[Value] | dict[int, Value] | Tagged | None
type Encodable = int | bytes | str | bool | Sequence[Encodable] | Mapping[int, Encodable] | None

_ONE_BYTE: Final = 24
_SIMPLE: Final[dict[int, bool | None]] = {20: False, 21: True, 22: None}


class Tagged(list["Value"]):
    """A CBOR array with tag 18 (COSE_Sign1)."""


class TruncatedError(Exception):
    """The input ends in the middle of a CBOR item."""


def encode(value: Encodable) -> bytes:
    """Returns the deterministic encoding; maps must have their unsigned keys in ascending order."""
    return cbor2.dumps(value)


def encode_sign1(parts: Sequence[Encodable]) -> bytes:
    return bytes([0xC0 | SIGN1_TAG]) + cbor2.dumps(list(parts))


def decode(data: bytes, *, what: str) -> Value:
    """Decodes a single CBOR item.

    Raises:
        BadReceipt: MX1602 unless `data` is exactly one deterministically encoded item.
    """
    try:
        value, end = decode_first(data, 0, what=what)
    except TruncatedError as error:
        raise BadReceipt(f"{what}: unexpected end of input: {error}", code="MX1602") from error
    if end != len(data):
        raise BadReceipt(f"{what}: {len(data) - end} trailing bytes", code="MX1602")
    return value


def decode_first(data: bytes | memoryview, start: int, *, what: str) -> tuple[Value, int]:
    """Decodes the item at offset `start`; returns it and its end offset.

    Raises:
        TruncatedError: the item is truncated.
        BadReceipt: MX1602 if the item is invalid or not deterministically encoded.
    """
    reader = _Reader(data, start, what)
    return reader.item(0), reader.offset


class _Reader:
    """A recursive decoder. Each item begins with its *major* type, and a value or a length."""

    def __init__(self, data: bytes | memoryview, start: int, what: str) -> None:
        self._data = data
        self._end = len(data)
        self._what = what
        self.offset = start

    def item(self, depth: int) -> Value:
        if depth > DEPTH_MAX:
            self._fail(f"nested deeper than {DEPTH_MAX} levels")
        offset = self.offset
        major, argument = self._head()
        if major == 0:  # fast path: most receipt values are unsigned integers
            return argument
        match major:
            case 1:
                return -1 - argument
            case 2:
                return self._take(argument)
            case 3:
                return self._text(self._take(argument), offset)
            case 4:
                return self._array(argument, depth)
            case 5:
                return self._map(argument, depth)
            case 6:
                return self._tagged(argument, depth, offset)
            case _:
                if argument not in _SIMPLE or self.offset != offset + 1:
                    self._fail("expected false, true or null", offset)
                return _SIMPLE[argument]

    def _head(self) -> tuple[int, int]:
        offset = self.offset
        if offset >= self._end:
            raise TruncatedError(f"expected 1 byte at offset {offset}, found 0")
        first = self._data[offset]
        self.offset = offset + 1
        major, small = first >> 5, first & 31
        if small < _ONE_BYTE:
            return major, small
        if small > _ONE_BYTE + 3:
            self._fail("unsupported indefinite length or reserved encoding", offset)
        width = 1 << (small - _ONE_BYTE)
        if width == 1 and self.offset < self._end:
            argument = self._data[self.offset]
            self.offset += 1
        else:
            argument = int.from_bytes(self._take(width), "big")
        minimum = _ONE_BYTE if width == 1 else 1 << (4 * width)
        if argument < minimum:
            self._fail("non-minimal integer encoding", offset)
        return major, argument

    def _take(self, count: int) -> bytes:
        end = self.offset + count
        if end > self._end:
            raise TruncatedError(
                f"expected {count} bytes at offset {self.offset}, found {self._end - self.offset}"
            )
        taken = bytes(self._data[self.offset : end])
        self.offset = end
        return taken

    def _text(self, data: bytes, offset: int) -> str:
        try:
            return data.decode()
        except UnicodeDecodeError:
            self._fail("invalid UTF-8", offset)

    def _check_count(self, count: int) -> None:
        # Each element needs at least one byte, so an impossible count can be rejected up front.
        if count > self._end - self.offset:
            raise TruncatedError(f"expected {count} elements at offset {self.offset}")

    def _array(self, count: int, depth: int) -> list[Value]:
        self._check_count(count)
        return [self.item(depth + 1) for _ in range(count)]

    def _map(self, count: int, depth: int) -> dict[int, Value]:
        self._check_count(count)
        found: dict[int, Value] = {}
        last = -1
        data, pairs_end = self._data, self._end - 1 if depth < DEPTH_MAX else 0
        for _ in range(count):
            offset = self.offset
            if (
                offset < pairs_end
                and last < data[offset] < _ONE_BYTE
                and data[offset + 1] < _ONE_BYTE
            ):
                # Fast path for a one-byte key and value: half of a receipt's fields are zero.
                last = data[offset]
                found[last] = data[offset + 1]
                self.offset = offset + 2
                continue
            major, key = self._head()
            if major != 0 or key <= last:
                self._fail("map keys must be ascending unsigned integers", offset)
            last = key
            found[key] = self.item(depth + 1)
        return found

    def _tagged(self, tag: int, depth: int, offset: int) -> Tagged:
        value = self.item(depth + 1) if tag == SIGN1_TAG else None
        if not isinstance(value, list) or isinstance(value, Tagged):
            self._fail(f"expected a COSE_Sign1 array, found another value with tag {tag}", offset)
        return Tagged(value)

    def _fail(self, reason: str, offset: int | None = None) -> NoReturn:
        where = self.offset if offset is None else offset
        raise BadReceipt(f"{self._what}: {reason}, at byte {where}", code="MX1602")
