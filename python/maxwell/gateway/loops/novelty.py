"""Measures what a step adds to the recent steps of its conversation, in a few KiB of memory."""

from __future__ import annotations

import zlib
from array import array
from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.gateway.loops.fingerprints import SAMPLE_BYTES

if TYPE_CHECKING:
    from maxwell.gateway.loops.fingerprints import Fingerprint

_STEPS_MAX: Final = 24
"""The longest cycle that is recognized."""


class Novelty(NamedTuple):
    """What a step added.

    Attributes:
        bits: the compressed size of the action and the result, given the recent steps.
        is_stale: whether it differs from a recent step only in numbers or IDs, as a batch may.
        is_repeat: whether the step is stale and cannot have been work on a different record.
    """

    bits: int
    is_stale: bool
    is_repeat: bool


class RecentSteps:
    """The hashes of a conversation's latest steps, and the end of their text."""

    __slots__ = ("_hashes", "_window")

    def __init__(self) -> None:
        self._hashes = array("q")
        self._window = b""

    def add(self, action: Fingerprint, result: Fingerprint) -> Novelty:
        """Measures a step and remembers it."""
        known = self._hashes
        exact, similar = hash((action.exact, result.exact)), hash((action.similar, result.similar))
        bits = sum(self._add_text(part) for part in (action, result) if part.exact not in known)
        is_stale = similar in known
        is_repeat = exact in known or (is_stale and result.is_error)
        hashes = (exact, similar, action.exact, result.exact)
        known.extend(hashes)
        del known[: -_STEPS_MAX * len(hashes)]
        return Novelty(bits, is_stale, is_repeat)

    def _add_text(self, part: Fingerprint) -> int:
        """Returns the bits that a text adds. Those of a long text are estimated from its sample."""
        if not part.sample:
            return 0
        compressor = zlib.compressobj(wbits=-13, memLevel=5, zdict=self._window)
        size_bytes = len(compressor.compress(part.sample) + compressor.flush())
        self._window = (self._window + part.sample)[-SAMPLE_BYTES:]
        return 8 * size_bytes * part.size_bytes // len(part.sample)
