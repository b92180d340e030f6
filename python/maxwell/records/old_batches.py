"""Derives the attempts, scores and obstacles that releases up to 0.4.0 stored only as prose.

An attempt's *work* is how its command ended, which lets a later judge score it. Its *obstacle*
refines the cause of a failure. These facts are missing from old batches, and cannot be derived:

- Before 0.4.0: a task's `history` and `model_uj`, and the `charges` of a portable batch.
- Up to 0.4.0: the unconfirmed parts of an attempt's cost and of a task's energy, the `run_id` of a
  task list, the records of task directories, a job's `judging` and a status's `has_judge`.
- Up to 0.5.0: a job's `is_in_batch`, the empty frame before a judge's part of a log, and the
  columns for placeholders such as `{turns[0]}`.

Only a retry that a release up to 0.4.0 has begun has a `BatchCursor.skipped`. A cursor of such a
release has no `scores`, so its batch counts them from its results.
"""

from __future__ import annotations

import re
from collections import Counter
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.records.exit_causes import Cancellation
from maxwell.records.exit_status import ExitStatus
from maxwell.records.judging import CLEAN_EXIT, AttemptWork, Judgement
from maxwell.records.task_results import Scores, TaskAttempt, TaskGroup

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.records.exit_causes import Cause
    from maxwell.records.judging import Obstacle
    from maxwell.records.task_results import StepResult, TaskResult

_UNJUDGED_CAUSES: Final = frozenset({"energy_max", "kill_requested", "output_lost", "output_max"})
"""No judge follows these, and the reason for a kill is the user's own text."""
_NO_VERDICT: Final = "its judge gave no verdict"
_REJECTED: Final = "its judge rejected it"
_COMMAND_CODE: Final = re.compile(r"(?:^|after the job's )exit code (\d+)")
_OBSTACLES: Final[dict[str, Obstacle]] = {
    "the batch's --total-spend-max": "total",
    "the account's daily limit": "daily",
    "the grant's dollars": "grant",
    "the provider's credit": "credit",
    "the provider rejected the key": "key",
    "a reply was shortened to fit in --spend-max": "spend_max",
    "a reply was shortened to fit in --conversation-spend-max": "conversation",
    "a reply was shortened": "other_limit",
    "conflicting results saved under new names": "conflict",
}
"""By the start of a reason. The first match applies."""
_ANSWERS: Final[dict[str, Cause]] = {"exit code": "exited", "its judge rejected": "wrong_answer"}
_OWN_FAILURES: Final = frozenset({
    "exited", "wrong_answer", "signal", "trap", "timeout", "loop", "spend_max", "conversation",
    "energy_max", "memory_max", "processes_max",
})  # fmt: skip


def inferred_work(attempt: TaskAttempt) -> AttemptWork | None:
    """Returns the work of a job whose status had no `judging`. An unknown exit code becomes 0."""
    if attempt.cause in _UNJUDGED_CAUSES:
        return None
    reason = attempt.reason
    command = CLEAN_EXIT
    if found := _COMMAND_CODE.search(reason):
        command = ExitStatus("finished", "exited", f"exit code {found[1]}", int(found[1]))
    if reason.startswith((_NO_VERDICT, f"not scored: {_REJECTED}")):
        return AttemptWork(command=command, awaits_judge=True)
    is_answer = bool(found) or reason.startswith(_REJECTED)
    if attempt.verdict == "interrupted":
        hindrance = Judgement("interrupted", attempt.cause, reason, attempt.exit_code)
        return AttemptWork(command=command, hindrance=hindrance) if is_answer else None
    if attempt.verdict == "unsolved" and not is_answer:  # A signal or a limit ended it.
        command = ExitStatus("finished", "exited", reason, attempt.exit_code or 1)
    return AttemptWork(command=command)


def completed(result: TaskResult) -> TaskResult:
    """Adds the cause and the work to each attempt that an earlier release has stored."""
    history = list(result.history)
    for position, attempt in enumerate(history):
        if attempt.cause or attempt.work is not None:
            continue
        if position == len(history) - 1:
            last = replace(attempt, cause=result.cause, exit_code=result.exit_code)
            history[position] = replace(last, work=inferred_work(last))
        elif not attempt.reason.startswith(_NO_VERDICT):  # A retry has replaced such an attempt.
            history[position] = replace(attempt, work=inferred_work(attempt))
    return replace(result, history=tuple(history))


def unrecorded_attempt(result: TaskResult) -> TaskAttempt | None:
    """Returns the last attempt of a task that a release before 0.4.0 ran, which kept no history."""
    if not result.pids:
        return None
    return TaskAttempt(number=result.attempts, verdict="interrupted", pid=result.pids[-1])


def obstacle_of_old_result(result: TaskResult) -> Obstacle | None:
    """Returns a task's obstacle, or None if its attempts record their own."""
    if result.history and result.history[-1].cause:
        return None
    return _obstacle_of(result.reason)


def _obstacle_of(reason: str) -> Obstacle:
    for start, obstacle in _OBSTACLES.items():
        if reason.startswith(start):
            return obstacle
    return ""


def was_judged_of_old(attempt: TaskAttempt) -> bool:
    """Returns whether an attempt without a cause was judged. Only a rejection recorded that."""
    return not attempt.cause and "its judge" in attempt.reason


def estimated_scores(failures: Mapping[str, int], steps: Sequence[StepResult]) -> Scores:
    """Sorts the failures of a status without scores, well enough to choose advice."""
    unsolved, unscored = Counter[str](), Counter[str]()
    for words, count in failures.items():
        answers = (cause for start, cause in _ANSWERS.items() if words.startswith(start))
        cause = _obstacle_of(words) or next(answers, words)
        if cause in _OWN_FAILURES and "after the model error" not in words:
            unsolved[cause] += count
        else:
            unscored[cause] += count
    unsolved_count = steps[-1].unsolved if steps else unsolved.total()
    if unsolved_count < unsolved.total():  # Any of these causes may have interrupted a task.
        unscored += unsolved
    return Scores(
        unsolved=TaskGroup(unsolved_count, causes=dict(unsolved)),
        unscored=TaskGroup(sum(failures.values()) - unsolved_count, causes=dict(unscored)),
    )


def is_old_stop_at_total(cancellation: Cancellation | None) -> bool:
    """Returns whether a release up to 0.4.0 cancelled a queue because its total refused a call."""
    old_reason = "the batch's --total-spend-max does not cover a call"
    return cancellation == Cancellation("bankrupt", old_reason, "spend_max")
