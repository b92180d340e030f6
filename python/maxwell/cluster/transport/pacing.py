"""Keeps a streamed response from delaying the heartbeats that share its connection."""

from __future__ import annotations

from typing import Final

CHUNK_BYTES_MIN: Final = 8 << 10
CHUNK_BYTES_MAX: Final = 256 << 10
ROUND_TRIP_S: Final = 1.0
"""The target for a chunk and its acknowledgement. A connection is dropped after 4 s of delay."""


def next_chunk_bytes(chunk_bytes: int, sent_bytes: int, round_trip_s: float) -> int:
    """Returns a stream's chunk size, after a chunk of `sent_bytes` has been acknowledged.

    A stream has one chunk in flight, whose round trip includes the queues at both nodes' links. All
    streams on a slow link therefore shrink until together they queue about `ROUND_TRIP_S` of data.

    >>> [next_chunk_bytes(64 << 10, 64 << 10, took_s) >> 10 for took_s in (0, 1, 4, 60)]
    [128, 64, 16, 8]
    >>> next_chunk_bytes(64 << 10, 100, 0.01) >> 10  # A short chunk does not test the link.
    64
    """
    if round_trip_s > ROUND_TRIP_S:
        return max(CHUNK_BYTES_MIN, int(chunk_bytes * ROUND_TRIP_S / round_trip_s))
    tested_bytes = int(sent_bytes * ROUND_TRIP_S / max(round_trip_s, ROUND_TRIP_S / 2))
    return min(CHUNK_BYTES_MAX, max(chunk_bytes, tested_bytes))
