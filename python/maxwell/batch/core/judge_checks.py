"""Notices a broken judge before a batch pays for further attempts on its word."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from maxwell.records.exit_causes import Cancellation
from maxwell.units import format_count

if TYPE_CHECKING:
    from maxwell.records.judging import Judging
    from maxwell.records.task_results import TaskAttempt

TASKS_MIN: Final = 3
"""The number of equal failures that make a judge suspect."""


class RepeatedError(msgspec.Struct, frozen=True, omit_defaults=True):
    """The output with which the latest judges have failed."""

    text: str = ""
    digest: str = ""
    count: int = 0

    def after(self, judging: Judging) -> RepeatedError:
        if judging.exit_code and judging.command.exit_code:
            return self  # The command has failed, so the judge is not to blame.
        if not (judging.exit_code and judging.output):
            return RepeatedError() if judging.has_verdict else self
        if self.count and judging.output_digest == self.digest:
            return replace(self, count=self.count + 1)  # A steady text is shown only once.
        return RepeatedError(judging.output, judging.output_digest, 1)


class NewJudgeCheck(msgspec.Struct, frozen=True, omit_defaults=True):
    """The verdicts of a new judge on the attempts that its predecessor had accepted."""

    accepted: int = 0
    rejected: int = 0

    def after(self, attempt: TaskAttempt) -> NewJudgeCheck:
        """Adds an attempt for which the new judge has run."""
        work = attempt.work
        if work is None or work.awaits_judge or work.loss:
            return self
        if not work.replaced or work.replaced[-1].verdict != "solved":
            return self
        if attempt.verdict == "solved":
            return replace(self, accepted=self.accepted + 1)
        return replace(self, rejected=self.rejected + 1)

    def cancellation(self) -> Cancellation | None:
        """Returns why the batch stops once all kept attempts have been judged, if it does."""
        if self.accepted or not self.rejected:
            return None
        attempts = format_count(self.rejected, "attempt")
        reason = f"the new judge rejected all that had been accepted: {attempts}"
        return Cancellation("finished", reason, "judge_failed")
