"""Measures what a step adds to the recent steps of its conversation, in a few KiB of memory."""

from __future__ import annotations

import zlib
from array import array
from typing import TYPE_CHECKING, Final, NamedTuple

from msgspec.structs import replace

from maxwell.gateway.worker.loops.fingerprints import SAMPLE_BYTES, failure_hash

if TYPE_CHECKING:
    from maxwell.gateway.worker.loops.fingerprints import Fingerprint

_STEPS_MAX: Final = 24
"""The longest cycle that is recognized."""
_HARNESS_ACTIONS: Final = 2
"""A counter that has kept pace through this many changes of action belongs to the harness."""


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

    __slots__ = ("_action", "_counted_actions", "_counters", "_hashes", "_window")

    def __init__(self) -> None:
        self._hashes = array("q")
        self._window = b""
        self._action = 0
        self._counters: tuple[int, ...] = ()
        self._counted_actions = 0

    def add(self, action: Fingerprint, result: Fingerprint) -> Novelty:
        """Measures a step and remembers it."""
        known = self._hashes
        if progress := self._progress(action, result):
            result = replace(
                result,
                exact=hash((result.exact, progress)),
                similar=hash((result.similar, progress)),
            )
        exact, similar = hash((action.exact, result.exact)), hash((action.similar, result.similar))
        bits = sum(self._add_text(part) for part in (action, result) if part.exact not in known)
        is_stale = similar in known
        is_repeat = exact in known or (is_stale and result.is_error)
        failure = exact
        if action.exact in known and exact not in known and (masked := failure_hash(result)):
            failure = hash((action.exact, masked))
            is_repeat |= failure in known
        hashes = (exact, similar, failure, action.exact, result.exact)
        known.extend(hashes)
        del known[: -_STEPS_MAX * len(hashes)]
        return Novelty(bits, is_stale, is_repeat)

    def _progress(self, action: Fingerprint, result: Fingerprint) -> tuple[int, ...]:
        """Returns those of a result's counters that do not just count the harness's steps."""
        before, self._counters = self._counters, result.counters
        others = tuple(n for n in result.counters if n - 1 not in before and n + 1 not in before)
        if others == result.counters:
            self._counted_actions = 0
        elif action.exact != self._action:
            self._counted_actions += 1
        self._action = action.exact
        is_harness = result.has_aside or self._counted_actions >= _HARNESS_ACTIONS
        return others if is_harness else result.counters

    def _add_text(self, part: Fingerprint) -> int:
        """Returns the bits that a text adds. Those of a long text are estimated from its sample."""
        if not part.sample:
            return 0
        compressor = zlib.compressobj(wbits=-13, memLevel=5, zdict=self._window)
        size_bytes = len(compressor.compress(part.sample) + compressor.flush())
        self._window = (self._window + part.sample)[-SAMPLE_BYTES:]
        return 8 * size_bytes * part.size_bytes // len(part.sample)
