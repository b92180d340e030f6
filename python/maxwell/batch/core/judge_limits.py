"""Decides when an answer is wrong because its judge cannot finish on it, as on an endless loop.

Left unscored, such answers would drop out of a score and raise it. A judge that reaches one of
its limits runs once more. If it does so again, the answer is unsolved as soon as the same judge
has given a verdict on any other (`BatchCursor.has_judge_finished`), which may be in a later run.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.records.judging import Judgement

if TYPE_CHECKING:
    from maxwell.records.api.models import Process
    from maxwell.records.task_results import TaskAttempt, TaskResult

_RUNS: Final = 2
_LIMIT_WORDS: Final = {
    "budget_exhausted": "energy",
    "energy_max": "energy",
    "memory_max": "memory",
    "processes_max": "process",
    "timeout": "time",
}


def reached_limit_of(exited: Process) -> str:
    """Returns a job's `Judging.reached_limit`, unless another cause has replaced that failure."""
    if not exited.judging or exited.cause != "judge_failed":
        return ""
    return exited.judging.reached_limit


def with_reached_limit(limits: tuple[str, ...], exited: Process) -> tuple[str, ...]:
    """Adds a job to `AttemptWork.reached_limits`."""
    limit = reached_limit_of(exited)
    return (*limits, limit)[-_RUNS:] if limit else limits


def without_reached_limits(attempt: TaskAttempt) -> TaskAttempt:
    """Returns an attempt for a new judge, which gets both runs."""
    if attempt.work is None or not attempt.work.reached_limits:
        return attempt
    return replace(attempt, work=replace(attempt.work, reached_limits=()))


def needs_second_run(attempt: TaskAttempt | None) -> bool:
    return 0 < len(_limits_of(attempt)) < _RUNS


def is_known_to_reach_limit(attempt: TaskAttempt | None) -> bool:
    return len(_limits_of(attempt)) >= _RUNS


def limit_judgement(attempt: TaskAttempt) -> Judgement | None:
    """Returns the rejection of an attempt that `is_known_to_reach_limit`, or else None."""
    if not is_known_to_reach_limit(attempt):
        return None
    words = " or ".join(sorted({_LIMIT_WORDS.get(one, one) for one in _limits_of(attempt)}))
    reason = f"its judge reached the {words} limit twice, although it finishes on other answers"
    return Judgement("unsolved", "wrong_answer", reason, obstacle="judge_limit")


def was_judged(result: TaskResult) -> bool:
    """Returns whether a task has a verdict that its batch's judge has given."""
    return any(
        attempt.verdict != "interrupted" and attempt.work is not None and not attempt.work.loss
        for attempt in result.history
    )


def _limits_of(attempt: TaskAttempt | None) -> tuple[str, ...]:
    return () if attempt is None or attempt.work is None else attempt.work.reached_limits
