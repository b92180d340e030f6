"""Queues a task's next job without a `resume`: a bounded repeat, a judge or the next step."""

from __future__ import annotations

from itertools import takewhile
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.batch.core.attempts import with_attempt
from maxwell.batch.core.template import step_count
from maxwell.batch.core.verdicts import blocker_of, declines_score, was_answered
from maxwell.records.exit_policy import (
    INTERRUPTIONS_MAX,
    ExitFacts,
    JobFacts,
    after_exit,
    is_node_fault,
)
from maxwell.records.task_results import PIDS_MAX

if TYPE_CHECKING:
    from maxwell.api.models import Process
    from maxwell.config import ProcessConfig
    from maxwell.records.task_results import TaskResult

REPEAT_DELAYS_S: Final = (3, 10)
"""The wait before each repeat of a command or judge that was not scored."""


def followed_up(
    config: ProcessConfig,
    before: TaskResult,
    result: TaskResult,
    exited: Process | None,
    *,
    blames_node: bool = False,
) -> TaskResult:
    """Marks a task as queued if its job, which has turned `before` into `result`, needs another."""
    result = replace(result, repeats=0)
    judged, waiting = before.judged_next, result.judged_next
    if judged is not None and (waiting is None or waiting.number != judged.number):
        return after_verdict(config, result)
    if exited is None or result.outcome == "succeeded":
        return result
    if _is_left_to_batch(config, result, exited, blames_node=blames_node):
        has_declined = declines_score(config, exited) and not blocker_of(exited)
        if has_declined or waiting is not None:
            is_first_judge = judged is None and waiting is not None
            return _repeated(result, 0 if is_first_judge else before.repeats)
        return _after_node_fault(config, result, exited)
    if result.score == "unsolved":
        return after_verdict(config, result)
    return result


def after_verdict(config: ProcessConfig, result: TaskResult) -> TaskResult:
    """Marks a task as queued if it has another attempt to judge, or is unsolved and has a step."""
    has_step = result.outcome == "failed" and result.next_step < step_count(config)
    if has_step or result.judged_next is not None:
        return replace(result, outcome="queued")
    return result


def _is_left_to_batch(
    config: ProcessConfig, result: TaskResult, exited: Process, *, blames_node: bool
) -> bool:
    facts = ExitFacts(
        exited.outcome,
        exited.cause,
        exited.exit_code,
        is_blocked=bool(blocker_of(exited)),
        has_unjudged_work=result.judged_next is not None,
        blames_node=blames_node and result.cause != "wrong_answer",
    )
    job = JobFacts(
        restart="never",  # The job has had its restarts.
        is_scored=bool(config.judge or config.escalate),
        escalates=bool(config.escalate),
        is_portable_task=bool(exited.node),
    )
    return after_exit(facts, job) == "batch"


def _repeated(result: TaskResult, repeats: int) -> TaskResult:
    if repeats >= len(REPEAT_DELAYS_S):
        return result
    return replace(result, outcome="queued", repeats=repeats + 1, follow_ups=result.follow_ups + 1)


def _after_node_fault(config: ProcessConfig, result: TaskResult, exited: Process) -> TaskResult:
    last = result.history[-1]
    if last.verdict == "unsolved":
        last = replace(last, verdict="interrupted", work=None, is_discarded=was_answered(exited))
        result = with_attempt(result, last)
    interruptions = _earlier_node_faults(result) + 1
    if config.restart == "never":
        interruptions += exited.attempts.failures  # See `JobFacts.is_restart_implied`.
    if interruptions < INTERRUPTIONS_MAX:
        return replace(result, outcome="queued")
    return result


def _earlier_node_faults(result: TaskResult) -> int:
    """Counts the faults of nodes before the last attempt, since the latest verdict or `resume`."""
    earlier = reversed(result.history[:-1])
    interrupted = list(takewhile(lambda attempt: attempt.verdict == "interrupted", earlier))
    if len(interrupted) == PIDS_MAX - 1:
        return INTERRUPTIONS_MAX  # The history may have lost the first ones.
    # A portable attempt does not record whether its node was blamed.
    faults = sum(bool(one.node) or is_node_fault(one.cause) for one in interrupted)
    return faults % INTERRUPTIONS_MAX  # Only `resume` has continued the task after that many.
