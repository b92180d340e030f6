"""Queues a task's next job without a `resume`: a bounded repeat, a judge or the next step.

After a verdict, a task goes on only if it has another attempt to judge, or another step of
`--escalate`. A job that ends without a verdict may run again, up to a bound for each reason:

- `repeats`: it exited with "not scored", lost its output or its judge, or was held up, as by a
  pause or a crowded machine. An attempt's judge gets its own repeats.
- `memory_kills`: the host ran out of memory.
- `node_faults`: the node of an escalation's attempt was lost, or may have made it fail.

A judge that reaches one of its limits gets one more run (`judge_limits`). The count
`follow_ups` is no bound, and only keeps the IDs of a task's jobs distinct.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.batch.core.attempts import as_interrupted, with_attempt
from maxwell.batch.core.fair_chance import declines_score
from maxwell.batch.core.judge_limits import needs_second_run, reached_limit_of
from maxwell.batch.core.template import step_count
from maxwell.batch.core.verdicts import blocker_of, was_answered, was_held_up
from maxwell.records.exit_policy import (
    INTERRUPTIONS_MAX,
    MEMORY_REPEATS_MAX,
    ExitFacts,
    JobFacts,
    after_exit,
)

if TYPE_CHECKING:
    from maxwell.config import JobRequest
    from maxwell.records.api.models import Process
    from maxwell.records.task_results import TaskResult

REPEAT_DELAYS_S: Final = (3, 10)
"""The wait before each repeat of a command or judge that was not scored."""


def followed_up(
    config: JobRequest,
    before: TaskResult,
    result: TaskResult,
    exited: Process | None,
    *,
    blames_node: bool = False,
) -> TaskResult:
    """Marks a task as queued if its job, which has turned `before` into `result`, needs another."""
    result = replace(result, repeats=0)
    judged = before.judged_next  # The earlier attempt that the job was only to judge, if any.
    waiting = result.judged_next  # The attempt that still awaits a judge, if any.
    # The first case that applies decides, so a judge's limit or setback precedes the exit policy.
    if judged is not None and (waiting is None or waiting.number != judged.number):
        return after_verdict(config, result)  # That attempt was judged, or given up.
    if exited is None or result.outcome == "succeeded":  # It never started, or solved the task.
        return result
    if reached_limit_of(exited) and needs_second_run(waiting):  # The judge has met a limit.
        return replace(result, outcome="queued", follow_ups=result.follow_ups + 1)
    if waiting is not None and exited.judging and exited.judging.had_setback:  # As by a pause.
        return _repeated(result, 0 if judged is None else before.repeats)  # A judge counts from 0.
    if _is_left_to_batch(config, result, exited, blames_node=blames_node):
        if exited.cause == "host_memory":
            return _after_memory_kill(result)
        has_declined = declines_score(config, exited) and not blocker_of(exited)
        # It exited with "not scored", left its work without a verdict, or lost its output.
        if has_declined or waiting is not None or exited.cause == "output_lost":
            is_first_judge = judged is None and waiting is not None
            return _repeated(result, 0 if is_first_judge else before.repeats)
        return _after_node_fault(config, result, exited)  # An escalation's node was lost or blamed.
    if result.score == "unsolved":  # It may have another step.
        return after_verdict(config, result)
    if judged is None and waiting is None and was_held_up(exited):
        return _repeated(result, before.repeats)  # Its command failed after a pause or a wait.
    return result


def after_verdict(config: JobRequest, result: TaskResult) -> TaskResult:
    """Marks a task as queued if it has another attempt to judge, or is unsolved and has a step."""
    result = without_interruptions(result)
    has_step = result.outcome == "failed" and result.next_step < step_count(config)
    if (has_step and not _waits_after_loss(result)) or result.judged_next is not None:
        return replace(result, outcome="queued")
    return result


def _waits_after_loss(result: TaskResult) -> bool:
    """Returns whether a task whose work is gone needs a `resume` to pay for it again.

    Such work `is_abandoned`. The task waits if the work had a verdict (`replaced`), as the user
    then asked only to judge it again, or if an attempt and all of its repeats have lost their work.
    """
    last = result.history[-1].work
    if last is not None and last.is_abandoned and last.replaced:
        return True
    attempts = result.history[-len(REPEAT_DELAYS_S) - 1 :]
    lost = sum(one.work is not None and one.work.is_abandoned for one in attempts)
    return lost > len(REPEAT_DELAYS_S)


def without_interruptions(result: TaskResult) -> TaskResult:
    """Gives a task all of its repeats again."""
    return replace(result, repeats=0, memory_kills=0, node_faults=0)


def is_repeated(result: TaskResult) -> bool:
    """Returns whether a task's last job runs again, because it was not scored or met a limit."""
    if result.cause == "host_memory" or needs_second_run(result.judged_next):
        return result.outcome == "queued"
    return result.repeats > 0


def runs_alone(result: TaskResult) -> bool:
    """Returns whether a queued task's job must be the only one of its batch."""
    return result.memory_kills >= MEMORY_REPEATS_MAX


def _is_left_to_batch(
    config: JobRequest, result: TaskResult, exited: Process, *, blames_node: bool
) -> bool:
    """Returns whether the exit policy leaves the repeat of an interrupted job to its batch."""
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


def _after_memory_kill(result: TaskResult) -> TaskResult:
    result = replace(result, memory_kills=result.memory_kills + 1)
    if result.memory_kills > MEMORY_REPEATS_MAX:
        return result
    return replace(result, outcome="queued", follow_ups=result.follow_ups + 1)


def _after_node_fault(config: JobRequest, result: TaskResult, exited: Process) -> TaskResult:
    """Withdraws a failure that may be the node's fault, and repeats the attempt on its step."""
    last = result.history[-1]
    if last.verdict == "unsolved":
        last = replace(as_interrupted(last), work=None, is_discarded=was_answered(exited))
        result = with_attempt(result, last)
    result = replace(result, node_faults=result.node_faults + 1)
    interruptions = result.node_faults
    # A cluster runs an escalation's `never` as `lost` (`is_restart_implied`). The job's `failures`
    # are then its unplanned restarts, as after a lost node, which count towards the same bound.
    if config.restart == "never":
        interruptions += exited.attempts.failures
    if interruptions < INTERRUPTIONS_MAX:
        return replace(result, outcome="queued")
    return result
