"""Handles process output, reward payouts and credit transfers between processes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.engine.core.subsystem_interface import Subsystem
from maxwell.engine.core.worker_protocol import Output, ResultReported, Transferred
from maxwell.errors import InternalError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from maxwell._native import Slot
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.process_table import ProcessTable
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import CellEvent
    from maxwell.market.rewards import Payout


class ResultSubsystem(Subsystem):
    """Evaluates the results that processes report and pays their rewards."""

    event_types = (Output, ResultReported, Transferred)

    def __init__(self, engine: EngineContext, processes: ProcessTable) -> None:
        self._engine = engine
        self._processes = processes

    def on_event(self, entry: ProcessEntry, event: CellEvent) -> None:
        """Forwards output, pays rewards and records transfers."""
        rewards = self._engine.economy.rewards
        match event:
            case Output():
                stream = "stdout" if event.stream == 1 else "stderr"
                entry.stdout_bytes += len(event.data)
                now_ns = self._engine.clock.elapsed_ns
                self._engine.journal.output(now_ns, entry.name, stream, event.data)
                self._pay(entry, rewards.on_output(entry.pid, stream, event.data))
            case ResultReported():
                self._pay(entry, rewards.on_report(entry.pid, event.line))
            case Transferred():
                self._transfer(entry, event)
            case _:
                raise InternalError(f"unexpected event for results: {event!r}")

    def _transfer(self, entry: ProcessEntry, event: Transferred) -> None:
        slot = self._processes.slot(entry)
        receiver = self._processes.by_number.get(event.to)
        target = self._engine.economy.transfer(entry, receiver, event.credits, slot)
        self._engine.fund(target, event.credits)

    def on_epoch(self) -> None:
        """Pays rewards for results whose evaluation was deferred."""
        for process, payouts in self._engine.economy.rewards.epoch().items():
            self._pay(self._processes.known[int(process)], payouts)

    def before_exit(self, entry: ProcessEntry) -> None:
        """Evaluates an exiting process's final line of output if it has no newline."""
        self._pay(entry, self._engine.economy.rewards.finish(entry.pid))

    def _pay(self, entry: ProcessEntry, payouts: list[Payout]) -> None:
        credits = self._engine.economy.record_payouts(entry, payouts)
        for payout in payouts:
            self._engine.journal.event(
                "result",
                self._engine.clock.elapsed_ns,
                process=entry.name,
                reward=payout.reward,
                line=payout.line,
                paid_credits=payout.credits,
                **_score_fields(payout),
            )
        if credits and entry.is_alive:
            self._engine.fund(entry, credits)
        # Scanning all processes is expensive, and most payouts do not exhaust an escrow.
        ledger = self._engine.economy.ledger
        if any(ledger.free_balance(payout.sponsor) <= 0 for payout in payouts):
            self.close_exhausted_rewards()

    def close_exhausted_rewards(self) -> None:
        """Notifies processes of rewards that are closed because the sponsor has no funds left."""
        for entry in self._processes:
            for message in self._engine.economy.close_questions(entry.pid):
                self._engine.send(entry, message)
            if entry.earnings.rewards_open and not self._engine.economy.accepts_reports(entry):
                entry.earnings.rewards_open = False
                self._engine.send(entry, {"op": "rewards", "pid": entry.pid, "open": False})

    def on_settlement(self, slots: Mapping[int, Slot]) -> None:
        """Logs rejected results."""
        del slots
        for refusal in self._engine.economy.rewards.take_refusals():
            entry = self._processes.known.get(int(refusal.process))
            self._engine.journal.event(
                "refused_result",
                self._engine.clock.elapsed_ns,
                process=entry.name if entry else str(refusal.process),
                reward=refusal.reward,
                line=refusal.line,
                why=refusal.why,
            )


def _score_fields(payout: Payout) -> dict[str, object]:
    """Returns a result's information score in bits and the inputs needed to verify it."""
    score = payout.worth
    if score is None:
        return {}
    fields = {"bits_q32": score.bits_q32, "own": list(score.own), "public": list(score.public)}
    if score.improvement is None:
        return {**fields}
    return {
        **fields,
        "score": "ratio",
        "previous": score.improvement.previous,
        "value": score.improvement.value,
        "kappa_credits": payout.kappa_credits,
    }
