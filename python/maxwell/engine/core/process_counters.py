"""The counters that subsystems keep for a process, and that its record and receipts report."""

from __future__ import annotations

import msgspec

from maxwell.records.reply_record import ReplyRecord


class Earnings(msgspec.Struct):
    """What a process has earned from rewards of all kinds. Whatever pays a reward adds to it."""

    rewards_open: bool = False
    """Whether any of its rewards still accepts results."""
    results: int = 0
    credits: int = 0
    bits_q32: int = 0
    stake_lost_credits: int = 0


class PredictionCounts(msgspec.Struct):
    """A process's predictions, as `subsystems.prediction_scoring` has scored them."""

    beliefs: int = 0
    beliefs_refused: int = 0
    information_credits: int = 0


class InferenceUsage(msgspec.Struct):
    """The host's work on a process's inferences. The inference and reply subsystems write it."""

    count: int = 0
    macs: int = 0
    run_uj: int = 0
    """Energy of the inferences that the host ran for this process."""
    proof_uj: int = 0
    """Energy of proving, verifying and auditing this process's inferences."""
    uncollected_uj: int = 0
    """The part of `total_uj` that the process could not pay for."""
    claims_paid: int = 0
    claims_refused: int = 0
    replies: ReplyRecord | None = None

    @property
    def total_uj(self) -> int:
        """Energy that the host spent on inferences and proofs for this process."""
        return self.run_uj + self.proof_uj
