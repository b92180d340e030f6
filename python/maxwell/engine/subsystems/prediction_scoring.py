"""Scores and logs predictions, and pays their rewards.

A *question* is a reward for predictions, which pays `kappa` credits per bit. For a `Stream`, a job
predicts a secret text, which is scored in *blocks*. For a `Predicate`, it reports *claims* that a
number passes a test. Wrong predictions cost it part of a deposit, its *stake*.
"""

from __future__ import annotations

import base64
from typing import TYPE_CHECKING

from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.engine.core.worker_protocol import (
    PredictionsRejected,
    PredictionsScored,
    ResultReported,
)
from maxwell.errors import InternalError
from maxwell.market.prediction_rewards import Claim, Stream

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import CellEvent, Message
    from maxwell.engine.subsystems.output_and_payouts import ResultSubsystem
    from maxwell.market.prediction_rewards import Predicate, RefusedClaim, Score


class PredictionSubsystem(Subsystem):
    """Pays for processes' predictions and logs their scores.

    Args:
        results: notifies processes when a sponsor runs out of funds.
        directory: a private directory from which the cells read the stream data.
    """

    event_types = (ResultReported, PredictionsScored, PredictionsRejected)

    def __init__(self, engine: EngineContext, results: ResultSubsystem, directory: Path) -> None:
        self._engine = engine
        self._results = results
        self._directory = directory
        self._exhausted: frozenset[str] = frozenset()
        """Prediction rewards that have no funds left and whose processes have been notified."""
        self._questions = engine.economy.questions
        self._journal = engine.journal
        self._copies: set[Path] = set()
        self.sync_texts()

    def sync_texts(self) -> None:
        """Copies the text of each new stream for the cells, and deletes unused copies."""
        # Cells read a copy, so later edits to the file cannot bypass validation.
        texts = {self._path(stream): stream.text for stream in self._questions.streams}
        for path in self._copies - texts.keys():
            path.unlink(missing_ok=True)
            self._copies.remove(path)
        for path in texts.keys() - self._copies:
            path.write_bytes(texts[path])
            self._copies.add(path)

    def _path(self, stream: Stream) -> Path:
        return self._directory / f"stream-{stream.digest}"

    def on_start(self) -> None:
        self.log_questions((*self._questions.streams, *self._questions.predicates))

    def log_questions(self, questions: Iterable[Stream | Predicate]) -> None:
        """Logs each prediction reward with the parameters needed to recompute its scores."""
        for question in questions:
            if isinstance(question, Stream):
                resolver, alphabet = "stream", question.options.alphabet
                fields: Message = {
                    "digest": f"sha256:{question.digest}",
                    "symbols": len(question.text),
                    "alphabet": list(alphabet) if alphabet else "bytes",
                    "chunk": question.options.chunk,
                }
            else:
                resolver, options = "predicate", question.options
                fields = {
                    "test": options.test,
                    "least": str(options.least),
                    "most": str(options.most),
                }
            self._journal.event(
                "question",
                0,
                question=question.name,
                resolver=resolver,
                sponsor=question.sponsor,
                kappa_credits=question.kappa,
                **fields,
                deadline_ns=question.options.deadline_ns,
            )

    def spawn_fields(self, entry: ProcessEntry) -> Message:
        """Returns a new process's stake for each reported result, and the streams to predict."""
        return {
            "report_stake": self._questions.report_stake_credits(entry.pid),
            "questions": [
                self._stream_fields(number, stream)
                for number, stream in self._questions.asked(entry.pid)
            ],
        }

    def _stream_fields(self, number: int, stream: Stream) -> Message:
        return {
            "question": number,
            "path": str(self._path(stream)),
            "alphabet": stream.options.alphabet,
            "chunk": stream.options.chunk,
            "kappa": stream.kappa,
            "deadline_ns": stream.options.deadline_ns,
            "open": self._questions.can_pay(stream),
        }

    def on_event(self, entry: ProcessEntry, event: CellEvent) -> None:
        now_ns = self._engine.clock.elapsed_ns
        match event:
            case ResultReported():
                if event.staked:
                    self.settle_report(entry, event.line, event.staked)
            case PredictionsScored():
                self.settle_block(entry, event)
            case PredictionsRejected():
                question = self._questions.name_of(entry.pid, event.question)
                self._record_refused(entry, now_ns, question, "", event.why, count=event.count)
            case _:
                raise InternalError(f"unexpected event for prediction scoring: {event!r}")

    def _pay(self, entry: ProcessEntry, credits: int) -> None:
        """Adds prediction earnings to a process's balance and closes rewards that have no funds."""
        if credits and entry.is_alive:
            self._engine.fund(entry, credits)
        exhausted = self._questions.empty()
        if exhausted - self._exhausted:
            self._results.close_exhausted_rewards()
        self._exhausted = exhausted

    def settle_block(
        self, entry: ProcessEntry, event: PredictionsScored, *, in_lease: bool = False
    ) -> None:
        """Pays or charges for one stream block. For `in_lease`, see `QuestionBook.on_block`."""
        self._engine.settle(entry)
        score = self._questions.on_block(
            entry.pid,
            event.question,
            start=event.start,
            bits=event.bits_q32,
            lost=event.lost,
            in_lease=in_lease,
        )
        _record_score(entry, score, believed=event.believed)
        self._journal.event(
            "belief",
            self._engine.clock.elapsed_ns,
            process=entry.name,
            **_score_fields(score),
            start=event.start,
            believed=event.believed,
            energy_uj=event.energy_uj,
            own=base64.b64encode(event.own).decode(),
            public=base64.b64encode(event.public).decode(),
        )
        self._pay(entry, score.paid_credits)

    def settle_report(
        self, entry: ProcessEntry, line: bytes, staked: int, *, in_lease: bool = False
    ) -> list[Claim | RefusedClaim]:
        """Scores and pays the predictions in a reported line, and refunds the unspent stake."""
        self._engine.settle(entry)
        now_ns = self._engine.clock.elapsed_ns
        results, credits = self._questions.on_report(
            entry.pid, line, staked=staked, now_ns=now_ns, in_lease=in_lease
        )
        for result in results:
            if isinstance(result, Claim):
                credits += result.score.paid_credits
                self._record_claim(entry, result, now_ns)
            else:
                self._record_refused(
                    entry, now_ns, result.question, result.line, result.why, count=1
                )
        self._pay(entry, credits)
        return results

    def _record_refused(
        self, entry: ProcessEntry, now_ns: int, question: str, line: str, why: str, *, count: int
    ) -> None:
        entry.predictions.beliefs_refused += count
        self._journal.event(
            "refused_belief",
            now_ns,
            process=entry.name,
            question=question,
            line=line,
            why=why,
            count=count,
        )

    def _record_claim(self, entry: ProcessEntry, claim: Claim, now_ns: int) -> None:
        _record_score(entry, claim.score, believed=1)
        self._journal.event(
            "claim",
            now_ns,
            process=entry.name,
            **_score_fields(claim.score),
            number=str(claim.number),
            holds=claim.holds,
            own=claim.own,
            public=claim.public,
        )


def _score_fields(score: Score) -> dict[str, object]:
    return {
        "question": score.question,
        "bits_q32": score.bits,
        "due_credits": score.due_credits,
        "paid_credits": score.paid_credits,
        "lost_credits": score.lost_credits,
    }


def _record_score(entry: ProcessEntry, score: Score, *, believed: int) -> None:
    entry.predictions.beliefs += believed
    entry.earnings.bits_q32 += score.bits
    entry.earnings.stake_lost_credits += score.lost_credits
    entry.predictions.information_credits += score.paid_credits
    entry.earnings.credits += score.paid_credits
