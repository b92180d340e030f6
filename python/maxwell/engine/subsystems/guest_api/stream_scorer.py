"""Scores a command's predictions of one `stream` reward.

The arithmetic mirrors `crates/kernel/src/predictions.rs`, which scores Wasm guests, so both types
of guest receive the same score for the same predictions.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from maxwell.market.fixed_point_math import PROBABILITY_MIN, BaselineModel, bits_q32
from maxwell.util.fixed_point import ONE

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.market.prediction_rewards import Stream

BLOCK_SYMBOLS: Final = 256
SUM_TOLERANCE: Final = 1e-4
"""Allows for the rounding error of 256 single-precision probabilities."""


@dataclass
class Block:
    """Up to `BLOCK_SYMBOLS` symbols that are paid for together."""

    start: int
    believed: int = 0
    bits_q32: int = 0
    own: bytearray = field(default_factory=bytearray)
    """The probability given to each symbol as a little-endian u32; 0 without a prediction."""
    public: bytearray = field(default_factory=bytearray)


def clipped_belief(probabilities: Sequence[float]) -> list[int]:
    """Converts probabilities to units of 2^-32, each at least 2^-16 and with a sum of at most one.

    Raises:
        ValueError: the probabilities do not sum to one.

    >>> clipped_belief([0.5, 0.5]), clipped_belief([1, 0])
    ([2147483648, 2147483648], [4294901760, 65536])
    """
    total = sum(probabilities)
    if abs(total - 1) > SUM_TOLERANCE:
        raise ValueError("the probabilities do not sum to one")
    excess = [max(0, int(p / total * ONE) - PROBABILITY_MIN) for p in probabilities]
    headroom = ONE - PROBABILITY_MIN * len(excess)
    divisor = max(headroom, sum(excess))
    return [PROBABILITY_MIN + part * headroom // divisor for part in excess]


class StreamScorer:
    """One command's position in a stream.

    Attributes:
        belief: the prediction for the next chunk, from `clipped_belief`.
        block: the block in progress.
    """

    def __init__(self, stream: Stream) -> None:
        self.stream: Final = stream
        self.alphabet: Final = stream.options.alphabet or bytes(range(256))
        self.position = 0
        self.belief: list[int] | None = None
        self.block = Block(0)
        self._baseline = BaselineModel(len(self.alphabet))

    @property
    def chunk_symbols(self) -> int:
        """The length of the next chunk; 0 at the end of the stream."""
        return min(self.stream.options.chunk, len(self.stream.text) - self.position)

    def reveal(self) -> tuple[bytes, int, list[Block]]:
        """Returns the next chunk, its score in units of 2^-32 bit and the blocks it completed."""
        chunk = self.stream.text[self.position : self.position + self.chunk_symbols]
        chunk_q32 = 0
        completed: list[Block] = []
        for symbol in chunk:
            outcome, block = self.alphabet.index(symbol), self.block
            own, public = 0, self._baseline.probability(outcome)
            if self.belief is not None:
                own = self.belief[outcome]
                score = bits_q32(own, public)
                block.believed += 1
                block.bits_q32 += score
                chunk_q32 += score
            block.own += struct.pack("<I", own)
            block.public += struct.pack("<I", public)
            self._baseline.observe(outcome)
            self.position += 1
            if self.position % BLOCK_SYMBOLS == 0 or self.position == len(self.stream.text):
                completed.append(block)
                self.block = Block(self.position)
        self.belief = None
        return chunk, chunk_q32, completed
