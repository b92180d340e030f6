"""Takes the stakes for commands' stream predictions and settles their scores.

A `stream` reward is a secret text. A command states its probabilities for the next *chunk* of
symbols (`believe`), and then sees it (`observe`). Each symbol scores log2(`own` / `public`) bits,
where `public` is a baseline model's probability, and a bit is worth `kappa` credits. A score can
be negative, so the command first locks a *stake* that covers its worst loss.

The arithmetic mirrors `crates/kernel/src/predictions.rs`, which scores Wasm guests, so both types
of guest receive the same score for the same predictions.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, NoReturn

from maxwell.engine.core.worker_protocol import PredictionsRejected, PredictionsScored
from maxwell.engine.subsystems.guest_api.messages import ApiError
from maxwell.market.fixed_point_math import (
    PROBABILITY_MIN,
    BaselineModel,
    bits_q32,
    loss_credits,
    stake_credits,
)
from maxwell.util.fixed_point import ONE

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.subsystems.guest_api.messages import Json, Operation
    from maxwell.engine.subsystems.guest_api.withdrawals import Withdrawals
    from maxwell.engine.subsystems.prediction_scoring import PredictionSubsystem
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


@dataclass
class _Reader:
    """A command's state for one stream."""

    number: int
    """The index of the stream in the command's rewards."""
    scorer: StreamScorer
    held_credits: int = 0
    """The stake: the current block's loss so far, plus the worst case of a pending prediction."""
    is_staking: bool = False
    rejections: int = 0


class GuestStreams:
    """Implements `believe` and `observe`. `number` is an index into the command's rewards."""

    def __init__(
        self, engine: EngineContext, predictions: PredictionSubsystem, withdrawals: Withdrawals
    ) -> None:
        self._engine = engine
        self._questions = engine.economy.questions
        self._predictions = predictions
        self._withdrawals = withdrawals
        self._readers: dict[int, dict[int, _Reader]] = {}

    def believe(self, entry: ProcessEntry, number: int, probabilities: list[float]) -> Operation:
        """Sets the prediction for the next chunk, replacing any earlier one."""
        reader = self._reader(entry, number)
        scorer, stream = reader.scorer, reader.scorer.stream
        deadline_ns = stream.options.deadline_ns
        if not scorer.chunk_symbols:
            raise ApiError("reward_closed", "the stream has ended")
        if deadline_ns is not None and self._engine.clock.elapsed_ns >= deadline_ns:
            self._reject(entry, reader, "expired", "after the deadline")
        if not self._questions.can_pay(stream):
            self._reject(entry, reader, "reward_closed", "the sponsor's escrow is empty")
        if len(probabilities) != len(scorer.alphabet):
            why = f"expected {len(scorer.alphabet)} probabilities, one for each symbol"
            self._reject(entry, reader, "invalid_request", why)
        try:
            belief = clipped_belief(probabilities)
        except ValueError as error:
            self._reject(entry, reader, "invalid_request", str(error))
        if scorer.belief is None:
            stake = stake_credits(stream.kappa) * scorer.chunk_symbols
            reader.is_staking = True
            try:
                yield from self._withdrawals.withdraw(entry, stake, "a stake")
            except ApiError as error:
                self._reject(entry, reader, "insufficient_funds", str(error))
            finally:
                reader.is_staking = False
            self._engine.economy.ledger.hold_request(entry.pid, stake)
            reader.held_credits += stake
        scorer.belief = belief
        return {"position": scorer.position, "staked_credits": reader.held_credits}

    def observe(self, entry: ProcessEntry, number: int) -> Json:
        """Reveals the next chunk and scores the prediction for it, if there is one."""
        reader = self._reader(entry, number)
        scorer, position = reader.scorer, reader.scorer.position
        chunk, score_q32, blocks = scorer.reveal()
        for block in blocks:
            self._settle(entry, reader, block)
        at_risk = loss_credits(scorer.stream.kappa, scorer.block.bits_q32)
        self._refund(entry, reader, max(0, reader.held_credits - at_risk))
        return {"position": position, "symbols": list(chunk), "bits": score_q32 / ONE}

    def before_exit(self, entry: ProcessEntry) -> None:
        """Settles an exiting command's partial blocks and refunds the rest of its stakes."""
        for reader in self._readers.pop(entry.pid, {}).values():
            self._settle(entry, reader, reader.scorer.block)
            self._refund(entry, reader, reader.held_credits)

    def _reader(self, entry: ProcessEntry, number: int) -> _Reader:
        readers = self._readers.setdefault(entry.pid, {})
        if number not in readers:
            stream = dict(self._questions.asked(entry.pid))[number]
            readers[number] = _Reader(number, StreamScorer(stream))
        if readers[number].is_staking:
            raise ApiError("busy", "another prediction for this stream is in progress")
        return readers[number]

    def _settle(self, entry: ProcessEntry, reader: _Reader, block: Block) -> None:
        if not block.believed:
            return
        lost = min(reader.held_credits, loss_credits(reader.scorer.stream.kappa, block.bits_q32))
        reader.held_credits -= lost
        self._withdrawals.release(entry, lost)
        event = PredictionsScored(
            pid=entry.pid,
            question=reader.number,
            start=block.start,
            believed=block.believed,
            bits_q32=block.bits_q32,
            lost=lost,
            energy_uj=self._engine.settle(entry).energy_uj,
            own=bytes(block.own),
            public=bytes(block.public),
        )
        self._predictions.settle_block(entry, event, in_lease=True)

    def _refund(self, entry: ProcessEntry, reader: _Reader, credits: int) -> None:
        reader.held_credits -= credits
        self._withdrawals.refund(entry, credits)

    def _reject(self, entry: ProcessEntry, reader: _Reader, code: str, why: str) -> NoReturn:
        """Counts a rejected prediction. Only the 1st, 2nd, 4th and so on are logged."""
        reader.rejections += 1
        if reader.rejections.bit_count() == 1:
            event = PredictionsRejected(pid=entry.pid, question=reader.number, why=why, count=1)
            self._engine.dispatch(entry, event)
        else:
            entry.predictions.beliefs_refused += 1
        raise ApiError(code, why)
