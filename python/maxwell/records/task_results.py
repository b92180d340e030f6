"""The tasks of a batch: their list, and the outcome and usage of each.

A task's `history` lists its attempts, each `solved`, `unsolved` or `interrupted` (no verdict). It
has one *try* on each step, and any further one is *extra*. An attempt's `work` is what its command
has left to judge, and a `hindrance` is an outside cause that turns a rejection into no verdict.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, Literal

import msgspec

from maxwell.records.judging import NO_JUDGE_COST, AttemptWork, JudgeCost, Verdict
from maxwell.records.old_exits import is_old_wrong_answer

type Command = Literal["resume", "retry"]

type TaskState = Literal["queued", "active", "succeeded", "failed", "cancelled"]
type Score = Literal["solved", "unsolved", "unscored"]
PIDS_MAX: Final = 64
RESULT_DAYS: Final = 7
"""How long a cluster keeps the files and logs of an attempt."""
BY_CAUSE: Final = 3
"""The `FailureGroup.folds` after which a group has any tasks with its cause."""
EMPTY_RESULT: Final = "empty"
"""The `result_id` of an attempt that changed no files and logged nothing."""


class TaskList(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The tasks of a batch. A job's index is the number of its row, starting at 1."""

    columns: list[str]
    rows: Sequence[list[str]] = []
    variables: list[str] | None = None
    """The names in `env` whose values have placeholders; all of them if omitted."""
    vary: dict[str, list[str]] = {}
    """The values of `--vary`, by which the client has multiplied `rows`; see `config.variants`."""
    repeat: int | None = None
    """The number of adjacent rows that the client has made of each task and variant. The last
    column, `repetition`, numbers them from 1."""


class StepResult(msgspec.Struct, frozen=True, kw_only=True):
    """The ended attempts of one step of an escalation, over all retries."""

    value: str = ""
    attempts: int = 0
    """Includes those that were interrupted."""
    solved: int = 0
    unsolved: int = 0
    cost_microusd: int = 0
    energy_uj: int = 0


class CurvePoint(msgspec.Struct, frozen=True, kw_only=True):
    """A batch's totals when an attempt ended."""

    solved: int
    cost_microusd: int
    energy_uj: int
    step: int = 0
    """The attempt's position in the batch's `steps`."""


class TaskAttempt(msgspec.Struct, frozen=True, kw_only=True):
    """One job of a task, including its restarts."""

    number: int
    """The value of `{attempt}`, starting at 1."""
    step: int = 0
    """Its position in the batch's `steps`."""
    verdict: Verdict
    reason: str = ""
    pid: int = 0
    node: str = ""
    """Where it ended, if the batch is portable."""
    calls: int = 0
    cost_microusd: int = 0
    energy_uj: int = 0
    unconfirmed_microusd: int = 0
    unconfirmed_uj: int = 0
    """The parts of both for calls of unknown usage; 0 if not recorded."""
    result_id: str = ""
    """See `Process.result_id`."""
    cause: str = ""
    """The `Cause` for `reason`; empty if not recorded."""
    exit_code: int | None = None
    obstacle: str = ""
    """The `Obstacle` that refines `cause`, if any."""
    work: AttemptWork | None = None
    """None if its command left nothing to judge."""
    is_discarded: bool = False
    """Whether its command failed unscored after a model had answered, so that a repeat is extra."""
    grade: float | None = None
    """The number that `--grade` read from its judge's output; see `records.grades`."""
    error: str = ""
    """The last line of its failed command's standard error, or else of its judge's output."""
    missing_file: str = ""
    """See `Process.missing_file`."""
    reused: int = 0
    """The replies that came from a transcript, which are not among its `calls`."""
    borrowed_microusd: int = 0
    borrowed_uj: int = 0
    """What earlier attempts, or another run, paid for those replies."""

    @property
    def awaits_judge(self) -> bool:
        return self.work is not None and self.work.awaits_judge

    @property
    def latest_pid(self) -> int:
        """The process whose log has the output of the command and of its latest judge."""
        return self.work.judge_pid if self.work and self.work.judge_pid else self.pid

    @property
    def latest_result_id(self) -> str:
        """The `result_id` of that process."""
        if self.work is not None and self.work.judge_result_id:
            return self.work.judge_result_id
        return self.result_id

    @property
    def is_try(self) -> bool:
        """Whether it has used up the one chance that a task has on each step."""
        if self.verdict != "interrupted" or self.is_discarded:
            return True
        return self.work is not None and self.work.awaits_judge and self.work.hindrance is None


def deciding_attempt(attempts: Sequence[TaskAttempt]) -> TaskAttempt | None:
    """Returns the first accepted attempt, or else the first that awaits its judge, or the last."""
    for attempt in attempts:
        if attempt.verdict == "solved":
            return attempt
    last = attempts[-1] if attempts else None
    return next((attempt for attempt in attempts if attempt.awaits_judge), last)


class TaskResult(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A task's latest outcome, and its usage over all restarts and retries."""

    outcome: TaskState
    cause: str = ""
    """The `Cause` of a failure or cancellation."""
    reason: str = ""
    """The same in words."""
    exit_code: int | None = None
    attempts: int = 0
    calls: int = 0
    input_tokens: int = 0
    cached_tokens: int = 0
    output_tokens: int = 0
    cost_microusd: int = 0
    unconfirmed_microusd: int = 0
    """The part of the cost that was assumed for calls whose usage is unknown."""
    energy_uj: int = 0
    """Local energy, plus the estimate for model calls."""
    model_uj: int = 0
    """The part of `energy_uj` for model calls, as far as its attempts have recorded it."""
    unconfirmed_uj: int = 0
    """The part of `model_uj` for calls of unknown usage; 0 if not recorded."""
    has_default_energy: bool = False
    """Whether the energy of any of its jobs `rests_on_default`. Recorded from 0.7.0 on."""
    bits_q32: int = 0
    """The verified bits, in units of 2^-32."""
    delay_ns: int = 0
    """How long its calls waited for rate limits and funds."""
    pids: tuple[int, ...] = ()
    """The process numbers of its latest 64 attempts, oldest first."""
    history: tuple[TaskAttempt, ...] = ()
    """Its latest 64 attempts, oldest first."""
    restarted_at: int = 0
    """The number of the latest attempt with which a retry began again from the first step."""
    first_extra: int = 0
    """The number of the earliest such attempt, or of the latest with which the user continued a
    task that had only discarded tries. It and all later ones are extra tries."""
    repeats: int = 0
    """How often in a row its command or its judge was repeated because it was not scored."""
    follow_ups: int = 0
    """Counts such repeats and the jobs that ran only its judge, which need IDs of their own."""
    memory_kills: int = 0
    """How many of its jobs have ended with `host_memory` since its last verdict or `resume`."""
    node_faults: int = 0
    """How many of an escalation's attempts its nodes have interrupted in that time."""
    has_step_left: bool = False
    """Whether its last attempt was counted too late for its batch to start the next step."""

    @property
    def is_skipped(self) -> bool:
        """Whether `--pick` has ended without needing it. Its outcome is then `cancelled`."""
        return self.cause == "skipped"

    @property
    def is_untouched(self) -> bool:
        """Whether it was cancelled without any trace of an attempt."""
        return msgspec.structs.replace(self, cause="", reason="") == TaskResult(outcome="cancelled")

    @property
    def next_attempt(self) -> int:
        """The number of the attempt that runs now or next."""
        return (self.history[-1].number if self.history else self.attempts) + 1

    @property
    def next_step(self) -> int:
        """The step of that attempt, which the batch may lack. Only a wrong answer moves it."""
        if not self.history or self.restarted_at == self.next_attempt:
            return 0
        last = self.history[-1]
        return last.step + 1 if last.verdict == "unsolved" else last.step

    @property
    def judged_next(self) -> TaskAttempt | None:
        """The attempt that the task's job judges now or next, instead of running its command."""
        return next((attempt for attempt in self.history if attempt.awaits_judge), None)

    @property
    def solution(self) -> TaskAttempt | None:
        """Its first accepted attempt, which is the one that counts."""
        return next((attempt for attempt in self.history if attempt.verdict == "solved"), None)

    @property
    def deciding_attempt(self) -> TaskAttempt | None:
        """The attempt that gives it its score, its grade and its outputs."""
        return deciding_attempt(self.history)

    @property
    def extra_tries(self) -> list[TaskAttempt]:
        """The attempts that it would not have had with one chance on each step."""
        if len(self.history) <= 1 and not self.first_extra:
            return []
        extra: list[TaskAttempt] = []
        tried_steps: set[int] = set()
        for attempt in self.history:
            if not attempt.is_try:
                continue
            if attempt.step in tried_steps or 0 < self.first_extra <= attempt.number:
                extra.append(attempt)
            tried_steps.add(attempt.step)
        return extra

    @property
    def is_solved_by_extra_try(self) -> bool:
        return self.outcome == "succeeded" and self.solution in self.extra_tries

    @property
    def score(self) -> Score:
        """`unscored` until it has succeeded, or failed its last attempt after a full chance."""
        if self.outcome == "succeeded":
            return "solved"
        if self.outcome != "failed" or self.judged_next is not None or self.has_step_left:
            return "unscored"
        if not self.history:
            return "unsolved" if is_old_wrong_answer(self.cause) else "unscored"
        return "unsolved" if self.history[-1].verdict == "unsolved" else "unscored"


class FailureGroup(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Tasks that have failed alike. Unless `folds` is 0, its texts are those of one of them."""

    count: int
    cause: str
    reason: str = ""
    """Empty if it only repeats the cause, or adds amounts to it."""
    error: str = ""
    missing_file: str = ""
    folds: int = 0
    """How loosely its tasks match; see `batch.core.failure_groups`."""
    names: dict[int, str] = {}
    """Up to 5 of them, as in `TaskGroup`."""


class TaskGroup(msgspec.Struct, frozen=True, omit_defaults=True):
    """Some of a batch's tasks."""

    count: int = 0
    names: dict[int, str] = {}
    """Up to 10 of them by index, each with its `id`, or else the name of its job."""
    causes: dict[str, int] = {}
    """Their number for each `Obstacle` or else `Cause`; in `not_judged_again`, for each `loss`."""
    failures: tuple[FailureGroup, ...] = ()
    """The largest first. Releases up to 0.6.0 did not record them."""


class Scores(msgspec.Struct, frozen=True, kw_only=True):
    """Tells apart a batch's failed tasks, and its successes. Cancelled tasks are also unscored."""

    unsolved: TaskGroup = TaskGroup()
    """The failed tasks that had a full chance on every step."""
    unscored: TaskGroup = TaskGroup()
    """The other failed tasks, which `resume` continues."""
    not_judged_again: TaskGroup = TaskGroup()
    """The tasks with an attempt that has a `loss`, unless it has been repeated."""
    extra_tries: int = 0
    solved_by_extra_tries: int = 0
    grade_floor: float = 0.0
    """The grade of a task that was rejected without one: 0, or the lowest grade if that is less."""
    replaced_judge_cost: JudgeCost = NO_JUDGE_COST
    """The sum of `AttemptWork.replaced_judge_cost` over all attempts."""
    has_grades: bool = False
    """Whether any attempt has a grade."""


class TaskOutputs(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The text in an attempt's log. `[maxwell: REASON]` stands wherever some is missing."""

    job: str = ""
    """The standard output of its command, which is its answer."""
    job_errors: str = ""
    """The standard error of its command."""
    judge: str = ""
    """Both streams of its latest judge."""


class Task(msgspec.Struct, frozen=True, kw_only=True):
    """A row of a batch's table. The usage of an active task omits its current attempt."""

    index: int
    name: str
    """The name of its job."""
    values: dict[str, str] = {}
    """Its row of the task list, by column."""
    result: TaskResult
    outputs: TaskOutputs | None = None
    """Those of the attempt that decides its score, if they were requested."""
