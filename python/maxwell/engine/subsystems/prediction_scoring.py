"""Scores and logs predictions, pays their rewards and updates each account's bid multiplier."""

from __future__ import annotations

import base64
from typing import TYPE_CHECKING

from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.engine.core.worker_protocol import (
    Output,
    PredictionsRejected,
    PredictionsScored,
    ResultReported,
)
from maxwell.errors import InternalError
from maxwell.market.bid_multiplier import QUALITY_ONE_PPM, Quality
from maxwell.market.prediction_rewards import Claim
from maxwell.market.repeated_output import NoveltyDetector

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from maxwell._native import Slot
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.process_table import ProcessTable
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import CellEvent, Message
    from maxwell.engine.subsystems.output_and_payouts import ResultSubsystem
    from maxwell.market.prediction_rewards import Score, Stream


class PredictionSubsystem(Subsystem):
    """Pays for processes' predictions, logs their scores and updates bid multipliers.

    Args:
        engine: the engine.
        processes: the process table.
        results: notifies processes when a sponsor runs out of funds.
        directory: a private directory from which the workers (cells) read the stream data.
        reference: the bits per joule that give a bid multiplier of 1; None disables weighting.
    """

    event_types = (Output, ResultReported, PredictionsScored, PredictionsRejected)

    def __init__(
        self,
        engine: EngineContext,
        processes: ProcessTable,
        results: ResultSubsystem,
        directory: Path,
        *,
        reference: int | None = None,
    ) -> None:
        self._engine = engine
        self._processes = processes
        self._results = results
        self._reference = reference
        self._qualities: dict[str, Quality] = {}
        self._exhausted: frozenset[str] = frozenset()
        """Prediction rewards that have no funds left and whose processes have been notified."""
        self._novelty: dict[int, NoveltyDetector] = {}
        """Detectors of repeated output by pid, for weighting the bids of unrewarded processes."""
        self._repeat_counts: dict[int, int] = {}
        self._questions = engine.economy.questions
        self._journal = engine.journal
        self._paths: dict[str, Path] = {}
        for number, stream in enumerate(self._questions.streams):
            # Cells read a copy, so later edits to the file cannot bypass validation.
            path = directory / f"stream-{number}"
            path.write_bytes(stream.text)
            self._paths[stream.name] = path

    def on_start(self) -> None:
        """Logs each prediction task with the parameters needed to recompute its scores."""
        for stream in self._questions.streams:
            options = stream.options
            self._journal.event(
                "question",
                0,
                question=stream.name,
                resolver="stream",
                sponsor=stream.sponsor,
                kappa_credits=stream.kappa,
                digest=f"sha256:{stream.digest}",
                symbols=len(stream.text),
                alphabet=list(options.alphabet) if options.alphabet else "bytes",
                chunk=options.chunk,
                deadline_ns=options.deadline_ns,
            )
        for predicate in self._questions.predicates:
            self._journal.event(
                "question",
                0,
                question=predicate.name,
                resolver="predicate",
                sponsor=predicate.sponsor,
                kappa_credits=predicate.kappa,
                test=predicate.options.test,
                least=str(predicate.options.least),
                most=str(predicate.options.most),
                deadline_ns=predicate.options.deadline_ns,
            )

    def spawn_fields(self, entry: ProcessEntry) -> Message:
        """Returns the prediction settings for a new process.

        These are its bid multiplier, the deposit for each reported result and the data streams that
        it may predict.
        """
        return {
            "quality_ppm": self.quality_ppm(entry.config.account),
            "report_stake": self._questions.report_stake_credits(entry.pid),
            "questions": [
                self._stream_fields(number, stream)
                for number, stream in self._questions.asked(entry.pid)
            ],
        }

    def _stream_fields(self, number: int, stream: Stream) -> Message:
        return {
            "question": number,
            "path": str(self._paths[stream.name]),
            "alphabet": stream.options.alphabet,
            "chunk": stream.options.chunk,
            "kappa": stream.kappa,
            "deadline_ns": stream.options.deadline_ns,
            "open": self._questions.can_pay(stream),
        }

    def quality_ppm(self, account: str) -> int:
        """Returns an account's bid multiplier in ppm; 1,000,000 if weighting is disabled."""
        if self._reference is None:
            return QUALITY_ONE_PPM
        return self._quality_of(account).ppm

    def on_settlement(self, slots: Mapping[int, Slot]) -> None:
        """Recomputes each account's bid multiplier (quality) and sends changes to the workers."""
        del slots
        if self._reference is None:
            return
        self._reset_novel_accounts()
        sums: dict[str, tuple[int, int]] = {}
        for entry in self._processes.by_name.values():
            bits, energy_uj = sums.get(entry.config.account, (0, 0))
            energy_uj += entry.energy_uj + entry.model_uj
            sums[entry.config.account] = (bits + entry.bits_q32, energy_uj)
        for account, (bits, energy_uj) in sums.items():
            quality = self._quality_of(account)
            if quality.settle(bits_q32=bits, energy_uj=energy_uj):
                now_ns = self._engine.clock.elapsed_ns
                self._journal.event("quality", now_ns, account=account, quality_ppm=quality.ppm)
                number = self._engine.economy.account_number(account)
                self._engine.broadcast({"op": "quality", "account": number, "ppm": quality.ppm})

    def _reset_novel_accounts(self) -> None:
        """Clears the usage history behind the bid multiplier of accounts with non-repeating output.

        Applies only to accounts whose live processes subscribe to no rewards.
        """
        sponsored = {e.config.account for e in self._processes if e.config.rewards}
        for pid, detector in self._novelty.items():
            entry, is_new = self._processes.known[pid], detector.evaluate()
            if entry.config.account in sponsored or is_new is None:
                continue
            if is_new:
                self._quality_of(entry.config.account).reset_window()
                continue
            times = self._repeat_counts[pid] = self._repeat_counts.get(pid, 0) + 1
            if times & (times - 1) == 0:
                now_ns = self._engine.clock.elapsed_ns
                self._journal.event("repeated", now_ns, process=entry.name, times=times)

    def forget(self, entry: ProcessEntry) -> None:
        """Discards the state used to detect repetition in a process's output."""
        self._novelty.pop(entry.pid, None)
        self._repeat_counts.pop(entry.pid, None)

    def before_exit(self, entry: ProcessEntry) -> None:
        """Stops tracking an exiting process's output."""
        self._novelty.pop(entry.pid, None)

    def _quality_of(self, account: str) -> Quality:
        assert self._reference is not None
        return self._qualities.setdefault(account, Quality(self._reference))

    def on_event(self, entry: ProcessEntry, event: CellEvent) -> None:
        """Handles a process's output, reported results, and scored or rejected predictions."""
        now_ns = self._engine.clock.elapsed_ns
        match event:
            case Output():
                if self._reference is not None and not entry.config.rewards and entry.is_alive:
                    self._novelty.setdefault(entry.pid, NoveltyDetector()).feed(event.data)
            case ResultReported():
                if event.staked:
                    self._engine.settle(entry)
                    self._pay(entry, self._on_report(entry, event, now_ns))
            case PredictionsScored():
                self._engine.settle(entry)
                self._pay(entry, self._on_block(entry, event, now_ns))
            case PredictionsRejected():
                self._on_rejected(entry, event, now_ns)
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

    def _on_block(self, entry: ProcessEntry, event: PredictionsScored, now_ns: int) -> int:
        """Settles the predictions for one stream block and returns the credits earned."""
        score = self._questions.on_block(
            entry.pid, event.question, start=event.start, bits=event.bits_q32, lost=event.lost
        )
        _record_score(entry, score, believed=event.believed)
        self._journal.event(
            "belief",
            now_ns,
            process=entry.name,
            **_score_fields(score),
            start=event.start,
            believed=event.believed,
            energy_uj=event.energy_uj,
            own=base64.b64encode(event.own).decode(),
            public=base64.b64encode(event.public).decode(),
        )
        return score.paid_credits

    def _on_report(self, entry: ProcessEntry, event: ResultReported, now_ns: int) -> int:
        """Scores the predictions in a reported line and returns the credits owed to the process."""
        results, credits = self._questions.on_report(
            entry.pid, event.line, staked=event.staked, now_ns=now_ns
        )
        for result in results:
            if isinstance(result, Claim):
                credits += result.score.paid_credits
                self._record_claim(entry, result, now_ns)
            else:
                entry.beliefs_refused += 1
                self._journal.event(
                    "refused_belief",
                    now_ns,
                    process=entry.name,
                    question=result.question,
                    line=result.line,
                    why=result.why,
                    count=1,
                )
        return credits

    def _on_rejected(self, entry: ProcessEntry, event: PredictionsRejected, now_ns: int) -> None:
        """Counts and logs predictions that the kernel rejected."""
        entry.beliefs_refused += event.count
        self._journal.event(
            "refused_belief",
            now_ns,
            process=entry.name,
            question=self._questions.name_of(entry.pid, event.question),
            line="",
            why=event.why,
            count=event.count,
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
    entry.beliefs += believed
    entry.bits_q32 += score.bits
    entry.stake_lost_credits += score.lost_credits
    entry.information_credits += score.paid_credits
    entry.earned_credits += score.paid_credits
