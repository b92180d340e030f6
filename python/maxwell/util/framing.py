"""Length-prefixed frames for the pipes and sockets between Maxwell's processes.

A frame is a little-endian 32-bit length followed by that many bytes.
"""

from __future__ import annotations

from typing import Final

HEADER_BYTES: Final = 4
LENGTH_MAX: Final = (1 << 32) - 1


def frame(body: bytes) -> bytes:
    """Returns `body` with its length prefix."""
    return len(body).to_bytes(HEADER_BYTES, "little") + body


def append_frame(buffer: bytearray, body: bytes) -> None:
    """Adds a frame to `buffer`, without a temporary copy of a body that may be large."""
    buffer += len(body).to_bytes(HEADER_BYTES, "little")
    buffer += body


def body_length(header: bytes | bytearray, bytes_max: int) -> int:
    """Decodes a length prefix.

    Raises:
        ValueError: the length exceeds `bytes_max`.
    """
    length = int.from_bytes(header, "little")
    if length > bytes_max:
        raise ValueError(f"frame of {length} bytes exceeds the limit of {bytes_max}")
    return length


class FrameSplitter:
    """Splits a byte stream into frame bodies of at most `bytes_max` bytes."""

    def __init__(self, bytes_max: int = LENGTH_MAX) -> None:
        self._bytes_max = bytes_max
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[bytearray]:
        """Consumes `data` and returns the bodies that are now complete.

        Raises:
            ValueError: a frame is too long; the stream is unusable from then on.
        """
        buffer, start = self._buffer, 0
        buffer += data
        bodies: list[bytearray] = []
        while (body_start := start + HEADER_BYTES) <= len(buffer):
            end = body_start + body_length(buffer[start:body_start], self._bytes_max)
            if end > len(buffer):
                break
            bodies.append(buffer[body_start:end])
            start = end
        del buffer[:start]
        return bodies
