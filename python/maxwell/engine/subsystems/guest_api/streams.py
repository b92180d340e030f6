"""Takes the stakes for commands' stream predictions and settles their scores."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NoReturn

from maxwell.engine.core.worker_protocol import PredictionsRejected, PredictionsScored
from maxwell.engine.subsystems.guest_api.messages import ApiError
from maxwell.engine.subsystems.guest_api.stream_scorer import StreamScorer, clipped_belief
from maxwell.market.fixed_point_math import loss_credits, stake_credits
from maxwell.util.fixed_point import ONE

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.subsystems.guest_api.messages import Json, Operation
    from maxwell.engine.subsystems.guest_api.stream_scorer import Block
    from maxwell.engine.subsystems.guest_api.withdrawals import Withdrawals
    from maxwell.engine.subsystems.prediction_scoring import PredictionSubsystem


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
