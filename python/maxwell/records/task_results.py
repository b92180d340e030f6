"""The tasks of a batch: their list, and the outcome and usage of each."""

from __future__ import annotations

from typing import Final, Literal, TypeAlias

import msgspec

TaskState: TypeAlias = Literal["queued", "active", "succeeded", "failed", "cancelled"]
Verdict: TypeAlias = Literal["solved", "unsolved", "interrupted"]
PIDS_MAX: Final = 64
RESULT_DAYS: Final = 7
"""How long a cluster keeps the files and logs of an attempt."""
EMPTY_RESULT: Final = "empty"
"""The `result_id` of an attempt that changed no files and logged nothing."""


class TaskList(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The tasks of a batch. A job's index is the number of its row, starting at 1."""

    columns: list[str]
    rows: list[list[str]] = []
    variables: list[str] | None = None
    """The names in `env` whose values have placeholders; all of them if omitted."""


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
    result_id: str = ""
    """See `Process.result_id`."""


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
    """The part of `energy_uj` for model calls. Attempts before 0.4.0 are not counted."""
    bits_q32: int = 0
    """The verified bits, in units of 2^-32."""
    delay_ns: int = 0
    """How long its calls waited for rate limits and funds."""
    pids: tuple[int, ...] = ()
    """The process numbers of its latest 64 attempts, oldest first."""
    history: tuple[TaskAttempt, ...] = ()
    """Its latest 64 jobs, oldest first."""

    @property
    def next_attempt(self) -> int:
        """The number of the attempt that runs now or next."""
        return (self.history[-1].number if self.history else self.attempts) + 1

    @property
    def next_step(self) -> int:
        """The step of that attempt, if the batch escalates. Only a wrong answer moves it."""
        if not self.history:
            return 0
        last = self.history[-1]
        return last.step + 1 if last.verdict == "unsolved" else last.step


class Task(msgspec.Struct, frozen=True, kw_only=True):
    """A row of a batch's table. The usage of an active task omits its current attempt."""

    index: int
    name: str
    """The name of its job."""
    values: dict[str, str] = {}
    """Its row of the task list, by column."""
    result: TaskResult
