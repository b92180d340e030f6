"""The records that keep a command's work apart from its judge's verdict."""

from __future__ import annotations

from typing import Any, Final, Literal

import msgspec
from msgspec.structs import replace

from maxwell.records.exit_status import ExitStatus
from maxwell.records.model_bill import ModelBill

type Verdict = Literal["solved", "unsolved", "interrupted"]
type Obstacle = Literal[
    "", "total", "daily", "grant", "credit", "key", "spend_max", "conversation", "other_limit",
    "conflict", "judge_declined", "judge_limit", "no_grade", "crash", "unrecorded",
]  # fmt: skip
"""Refines the `Cause` of a failure, where that does not tell its remedy.

The first five are a `Blocker`. The next three cut or refused a call: the job's own dollar limit,
that of a conversation, or an unknown one. `conflict` is `Process.has_conflicts`, and
`judge_declined` is a judge's `NOT_SCORED`. `no_grade` is `Judging.lacks_grade`. `judge_limit` is an
answer that counts as wrong because its judge kept reaching a limit on it. `crash` is a task
that `batch.core.crash_checks` has left unscored. `unrecorded` is a call that a replay with a total
of zero has no reply for.
"""
NOT_SCORED: Final = 75
"""The exit code, `EX_TEMPFAIL`, with which a batch's command or judge reports an error."""
CLEAN_EXIT: Final = ExitStatus("finished", "exited", "exited", 0)
NO_CAPTURES: Final[dict[str, Any]] = {"grade": None}
"""*Captures* are the values that options read from a judge's output. They need a verdict.

They are fields of `Judging`, `Judgement` and `TaskAttempt`, which have these values without one.
"""


class Judging(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How a job's command ended, and what its judge made of that."""

    command: ExitStatus
    command_models: tuple[ModelBill, ...] = ()
    """The job's model calls without those of the judge."""
    answer_digest: str = ""
    """Identifies the command's standard output."""
    has_verdict: bool = False
    exit_code: int | None = None
    """That of the judge."""
    reached_limit: str = ""
    """The cause, such as `timeout`, if a limit stopped a batch's judge and no wait is to blame."""
    had_setback: bool = False
    """Whether a pause or a crowded machine has kept a batch's judge from giving a verdict."""
    output: str = ""
    """The end of the output of a judge that did not accept the work."""
    output_digest: str = ""
    """Identifies all of that output, without durations and the path of the job's directory."""
    grade: float | None = None
    """The last finite number that `--grade` matched in the output of a judge with a verdict."""
    lacks_grade: bool = False
    """Whether the judge exited with 0, but has no verdict because `--grade` matched no number."""
    crash: str = ""
    """The judge's error, such as `KeyError`, if it rejected the work by crashing."""

    @property
    def is_accepted(self) -> bool:
        return self.has_verdict and not self.exit_code

    @property
    def captures(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in NO_CAPTURES}

    def without_verdict(self) -> Judging:
        """Discards all that the judge has found."""
        return replace(self, has_verdict=False, exit_code=None, crash="", **NO_CAPTURES)


class Judgement(msgspec.Struct, frozen=True, omit_defaults=True):
    """A verdict, its grade if it has one, and unless it is `solved`, its cause."""

    verdict: Verdict
    cause: str = ""
    reason: str = ""
    exit_code: int | None = None
    obstacle: str = ""
    grade: float | None = None
    error: str = ""
    missing_file: str = ""


class JudgeCost(msgspec.Struct, frozen=True, omit_defaults=True):
    """The confirmed model calls of some runs of a judge, including those that they borrowed."""

    cost_microusd: int = 0
    energy_uj: int = 0

    def plus(self, other: JudgeCost, sign: int = 1) -> JudgeCost:
        if other == NO_JUDGE_COST:
            return self
        return JudgeCost(
            self.cost_microusd + sign * other.cost_microusd, self.energy_uj + sign * other.energy_uj
        )


NO_JUDGE_COST: Final = JudgeCost()


class AttemptWork(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The state of an attempt whose command has finished, so that a judge alone can score it."""

    command: ExitStatus = CLEAN_EXIT
    awaits_judge: bool = False
    hindrance: Judgement | None = None
    """Replaces a rejection, if the provider or a shared limit denied the command a full chance."""
    withheld: Judgement | None = None
    """A rejection after a crash, which counts once the command or judge has shown that it works."""
    replaced: tuple[Judgement, ...] = ()
    """The verdicts of earlier judges, oldest first."""
    loss: str = ""
    """Why it could not be judged again, such as that its output is gone."""
    is_abandoned: bool = False
    """Whether the task went on without a verdict on it, so that no later judge sees it either."""
    judge_pid: int = 0
    """The latest job that ran only its judge. That job's logs begin with the attempt's."""
    judge_result_id: str = ""
    """The `Process.result_id` of that job."""
    reached_limits: tuple[str, ...] = ()
    """The `Judging.reached_limit` of the present judge's latest runs that had one."""
    judge_cost: JudgeCost = NO_JUDGE_COST
    """That of its judge's latest run."""
    replaced_judge_cost: JudgeCost = NO_JUDGE_COST
    """That of all other runs. It is billed, but estimates and comparisons leave it out."""


class KeptAttempt(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A finished attempt, as a job that runs only its judge needs it."""

    number: int
    command_exit: ExitStatus
    cost_microusd: int = 0
    energy_uj: int = 0
    """Like the cost, this counts against the job's own limit, but is not billed again."""
    pid: int = 0
    """The process whose logs these are, if it ran on this node."""
    log: str = ""
    """The path of its log; empty if it is known to have written nothing."""
    log_bytes: int = 0
    """The size of its output on both streams, if known. A log with less is damaged."""
    call_log: str = ""
    transcript: str = ""
    """The path of the log of its model calls, which need not exist."""
