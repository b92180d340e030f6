"""Detects whether a program's output repeats its earlier output.

Novelty is the DEFLATE-compressed size of new output, with the previous 32 KiB as the dictionary.
Random noise always looks novel, so this signal may only lower a weight, never raise it.
"""

from __future__ import annotations

import zlib
from typing import Final

PAST_BYTES: Final = 32 << 10
"""The DEFLATE window size."""
BLOCK_BYTES: Final = 64
"""Minimum block size to evaluate, because very short output always looks novel."""
BLOCK_BYTES_MAX: Final = 4 << 10
"""Maximum block size (50 µs of CPU time). Further output between evaluations is ignored."""
_NEW_RATIO: Final = 8


class Novelty:
    r"""Detects repetition in one program's output.

    >>> said = Novelty()
    >>> said.hear(b"the same line, again and again, as it was the first time, and the next\n")
    >>> said.look()
    True
    >>> said.hear(b"the same line, again and again, as it was the first time, and the next\n")
    >>> said.look()
    False
    """

    def __init__(self) -> None:
        self._past = b""
        self._waiting = b""

    def hear(self, data: bytes) -> None:
        """Buffers output for the next evaluation."""
        self._waiting += data[: BLOCK_BYTES_MAX - len(self._waiting)]

    def look(self) -> bool | None:
        """Returns whether the buffered output is novel, or None if it is too short to evaluate."""
        if len(self._waiting) < BLOCK_BYTES:
            return None
        block, self._waiting = self._waiting, b""
        if self._past:
            deflate = zlib.compressobj(1, wbits=-15, zdict=self._past)
        else:
            deflate = zlib.compressobj(1, wbits=-15)
        added = len(deflate.compress(block)) + len(deflate.flush())
        self._past = (self._past + block)[-PAST_BYTES:]
        return _NEW_RATIO * added > len(block)
