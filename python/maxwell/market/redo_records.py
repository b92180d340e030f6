"""The format of a node's redo log, which makes model calls durable between two commits.

Each commit starts a new generation, so older records in the file are ignored. A run's node signs
what it replays, so it ends each record with a newline and an HMAC.
"""

from __future__ import annotations

import hmac
import struct
from typing import TYPE_CHECKING, Final
from zlib import crc32

import msgspec

from maxwell.market.batch_totals import TotalSpend
from maxwell.market.daily_limits import DailySpend
from maxwell.records.call_event import CallEvent
from maxwell.records.model_bill import CallStep, ModelBill

if TYPE_CHECKING:
    from collections.abc import Iterator

FILE_BYTES: Final = 1 << 20
"""Holds about 500 calls. When it is full, the next call commits the database."""
_HEADER: Final = struct.Struct(">QII")
"""A record's generation, length and CRC-32."""


class RedoRecord(msgspec.Struct, frozen=True, array_like=True):
    """The changes that model calls have made since the previous record or commit."""

    bills: dict[int, tuple[tuple[ModelBill, ...], list[CallStep]]]
    """The settled calls and the reservations of each process, by its number."""
    daily_spend: dict[str, DailySpend | None]
    batch_totals: dict[str, TotalSpend | None]
    events: list[CallEvent]


def _tag(key: bytes, generation: int, offset: int, content: bytes) -> bytes:
    return hmac.digest(key, b"%d %d %b" % (generation, offset, content), "sha256")


def encode_record(record: RedoRecord, generation: int, offset: int, key: bytes) -> bytes:
    """Returns the bytes of a record for its offset in the file. An empty key adds no tag."""
    body = msgspec.json.encode(record)
    if key:
        body += b"\n" + _tag(key, generation, offset, body)
    return _HEADER.pack(generation, len(body), crc32(body)) + body


def decode_records(data: bytes, generation: int, key: bytes = b"") -> Iterator[RedoRecord]:
    """Yields a file's records of a generation. Stops at a torn one, which was never acted on."""
    offset = 0
    while (start := offset + _HEADER.size) <= len(data):
        found, length, checksum = _HEADER.unpack_from(data, offset)
        body, offset = data[start : start + length], start + length
        if found != generation or not body or crc32(body) != checksum:
            break
        content, _, tag = body.partition(b"\n")
        if key and not hmac.compare_digest(
            tag, _tag(key, generation, start - _HEADER.size, content)
        ):
            break
        yield msgspec.json.decode(content, type=RedoRecord)
