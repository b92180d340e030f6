"""Submits the results that commands report, with a stake for each `predicate` prediction."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.config.result_verifier_options import LINE_BYTES_MAX
from maxwell.engine.core.worker_protocol import PredictionsRejected, ResultReported
from maxwell.engine.subsystems.guest_api.messages import RESULTS_MAX, ApiError
from maxwell.market.prediction_rewards import RefusedClaim
from maxwell.util.fixed_point import ONE

if TYPE_CHECKING:
    from collections.abc import Generator

    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.subsystems.guest_api.messages import Json, Operation, ReportResults
    from maxwell.engine.subsystems.guest_api.withdrawals import Withdrawals
    from maxwell.engine.subsystems.prediction_scoring import PredictionSubsystem

DATAGRAMS_PENDING_MAX: Final = RESULTS_MAX
"""Limit on a command's datagrams that wait for their stakes."""


class GuestResults:
    """Handles results from the HTTP API and from the `MAXWELL_GUEST` datagram socket."""

    def __init__(
        self, engine: EngineContext, predictions: PredictionSubsystem, withdrawals: Withdrawals
    ) -> None:
        self._engine = engine
        self._predictions = predictions
        self._withdrawals = withdrawals
        self._datagrams: dict[ProcessEntry, list[Generator[None]]] = {}

    def report(self, entry: ProcessEntry, request: ReportResults) -> Operation:
        """Submits results in order, and responds with the score of each prediction."""
        if not entry.config.rewards:
            raise ApiError(
                "no_reward",
                "the command has no rewards; set `rewards` in its fleet file, or submit it with "
                "--reward",
            )
        if not self._engine.economy.accepts_reports(entry):
            raise ApiError("reward_closed", "none of the command's rewards can pay for a result")
        earned_before = entry.earnings.credits
        claims: list[Json] = []
        for result in request.results:
            claims += yield from self._submit(entry, result.encode()[: LINE_BYTES_MAX + 1])
        return {
            "submitted": len(request.results),
            "earned_credits": entry.earnings.credits - earned_before,
            "claims": claims,
        }

    def _submit(self, entry: ProcessEntry, line: bytes) -> Generator[None, None, list[Json]]:
        self._engine.dispatch(entry, ResultReported(pid=entry.pid, line=line, staked=0))
        stake = self._engine.economy.questions.report_stake_credits(entry.pid)
        if not stake:
            return []
        try:
            yield from self._withdrawals.withdraw(entry, stake, "a stake")
        except ApiError as error:
            self._reject(entry, "the balance does not cover the stake")
            return [{"result": line.decode(errors="replace"), "rejected": str(error)}]
        self._engine.economy.ledger.hold_request(entry.pid, stake)
        self._withdrawals.release(entry, stake)
        return [
            {"result": claim.line, "rejected": claim.why}
            if isinstance(claim, RefusedClaim)
            else {
                "result": line.decode(errors="replace"),
                "holds": claim.holds,
                "bits": claim.score.bits / ONE,
                "paid_credits": claim.score.paid_credits,
                "lost_credits": claim.score.lost_credits,
            }
            for claim in self._predictions.settle_report(entry, line, stake, in_lease=True)
        ]

    def _reject(self, entry: ProcessEntry, why: str) -> None:
        event = PredictionsRejected(pid=entry.pid, question=None, why=why, count=1)
        self._engine.dispatch(entry, event)

    def submit_datagram(self, entry: ProcessEntry, line: bytes) -> None:
        """Submits a result whose sender does not wait for a response."""
        pending = self._datagrams.setdefault(entry, [])
        if len(pending) >= DATAGRAMS_PENDING_MAX:
            self._engine.dispatch(entry, ResultReported(pid=entry.pid, line=line, staked=0))
            self._reject(entry, "too many predictions wait for their stakes")
            return

        def submit() -> Generator[None]:
            while not entry.is_scheduled and entry in self._datagrams:
                yield
            yield from self._submit(entry, line)

        if _advance(operation := submit()):
            pending.append(operation)

    def poll(self) -> None:
        """Scores the datagrams whose stakes have arrived."""
        for pending in self._datagrams.values():
            pending[:] = filter(_advance, pending)

    def before_exit(self, entry: ProcessEntry) -> None:
        """Scores an exiting command's staked datagrams, and rejects the others."""
        for operation in self._datagrams.pop(entry, ()):
            while _advance(operation):
                self._withdrawals.cancel(entry)


def _advance(operation: Generator[None]) -> bool:
    """Resumes an operation; returns whether it is still waiting."""
    return next(operation, False) is None
