"""The result of auditing a run or a node."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from maxwell.config.replay_source import ReplaySource
from maxwell.records.code_versions import BatchCode
from maxwell.records.pick import Pick
from maxwell.records.score_tally import Tally
from maxwell.records.withheld import Withheld

if TYPE_CHECKING:
    from collections.abc import Mapping


class Check(msgspec.Struct, frozen=True):
    """An audit check that passed."""

    name: str
    detail: str
    """Prose for people; its wording may change."""


class Violation(msgspec.Struct, frozen=True):
    """The first audit check that failed."""

    code: str
    message: str


class SignedScore(msgspec.Struct, frozen=True, kw_only=True):
    """A batch's score, as recomputed from its signed attempts."""

    name: str
    started_at: str | None
    """None if a release without `history.json` started it."""
    signed_at: str
    version: str
    """The version of Maxwell that signed it."""
    tasks_sha256: str
    commands: list[tuple[str, ...]]
    judges: list[str]
    """Like the commands, they are redacted, and the latest is last."""
    replaced_judges: int
    resumes: int
    retries: int
    billed_microusd: int
    """The batch's bill, which can exceed the sum of its tasks."""
    total: Tally
    variants: list[Tally]
    pick: Pick | None = None
    """The pick that follows from the attempts. Its numbers are positions in `variants`."""
    is_partial: bool = False
    """Whether a pick has left tasks without a run, so that the variants ran different ones."""
    rows_per_task: int = 1
    """How often the tallies count each task of the list: once for each variant and repetition."""
    code: BatchCode | None = None
    """The versions of the agent and the judge. Releases up to 0.6.0 did not record them."""
    is_finished: bool = True
    """False if the run was interrupted before it exported its results."""
    reused: int = 0
    """The replies that came from a transcript."""
    reused_microusd: int = 0
    """Their original cost."""
    replay: ReplaySource | None = None
    """The run that the batch has replayed."""


class Audit(msgspec.Struct, kw_only=True):
    """The result of an audit."""

    folder: str
    key: str | None = None
    """The key that signed the run; None when it could not be read."""
    pinned: bool = False
    """Whether the auditor supplied the key. Otherwise the key in the records is trusted."""
    run_id: str | None = None
    checks: list[Check] = []
    checkpoint: str | None = None
    """For node records, a checkpoint that lets a later audit detect rewritten history."""
    violation: Violation | None = None
    warnings: list[str] = []
    """Limit overruns found in the verified records."""
    score: SignedScore | None = None
    """Set if a batch has a signed score, and passed the audit."""
    unchecked: list[str] = []
    """The paths in a batch's run directory that no signature covers."""
    withheld: Withheld | None = None
    """The parts that a shared copy withholds; None for any other directory."""
    notes: list[str] = []
    """Prose on what the audit does not show."""
    receipt_credits: dict[str, int] = {}
    """The sums of the credit fields in the final receipts that were verified."""

    def add_receipt_credits(self, credits: Mapping[str, int]) -> None:
        for name, amount in credits.items():
            self.receipt_credits[name] = self.receipt_credits.get(name, 0) + amount

    @property
    def holds(self) -> bool:
        """Whether the audit passed."""
        return self.violation is None

    def key_check(self) -> Check:
        """Returns the check that names the signing key and says why it is trusted."""
        trust = "matches --key" if self.pinned else "read from the directory; pin it with --key"
        return Check("key", f"{self.key} ({trust})")
