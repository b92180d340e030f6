"""Detects whether a program's output repeats its earlier output.

Novelty is the DEFLATE-compressed size of new output, with the previous 32 KiB as the dictionary.
Random noise always looks novel, so this signal may only lower a weight, never raise it.
"""

from __future__ import annotations

import zlib
from typing import Final

WINDOW_BYTES: Final = 32 << 10
"""The DEFLATE window size."""
BLOCK_BYTES: Final = 64
"""Minimum block size to evaluate, because very short output always looks novel."""
BLOCK_BYTES_MAX: Final = 4 << 10
"""Maximum block size (50 µs of CPU time). Further output between evaluations is ignored."""
_NEW_RATIO: Final = 8


class NoveltyDetector:
    r"""Detects repetition in one program's output.

    >>> detector = NoveltyDetector()
    >>> detector.feed(b"warning: failed to connect to the database, retrying in five seconds\n")
    >>> detector.evaluate()
    True
    >>> detector.feed(b"warning: failed to connect to the database, retrying in five seconds\n")
    >>> detector.evaluate()
    False
    """

    def __init__(self) -> None:
        self._history = b""
        self._pending = b""

    def feed(self, data: bytes) -> None:
        """Buffers output for the next evaluation."""
        self._pending += data[: BLOCK_BYTES_MAX - len(self._pending)]

    def evaluate(self) -> bool | None:
        """Returns whether the buffered output is novel, or None if it is too short to evaluate."""
        if len(self._pending) < BLOCK_BYTES:
            return None
        block, self._pending = self._pending, b""
        if self._history:
            deflate = zlib.compressobj(1, wbits=-15, zdict=self._history)
        else:
            deflate = zlib.compressobj(1, wbits=-15)
        added = len(deflate.compress(block)) + len(deflate.flush())
        self._history = (self._history + block)[-WINDOW_BYTES:]
        return _NEW_RATIO * added > len(block)
