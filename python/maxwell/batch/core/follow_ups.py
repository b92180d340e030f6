"""Decides whether a task gets another job without a `resume`: an attempt, or only a judge."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.batch.core.attempts import with_attempt
from maxwell.batch.core.template import step_count
from maxwell.batch.core.verdicts import blocker_of, declines_score, was_answered

if TYPE_CHECKING:
    from maxwell.api.models import Process
    from maxwell.config import ProcessConfig
    from maxwell.records.task_results import TaskResult

REPEAT_DELAYS_S: Final = (3, 10)
"""The wait before each repeat of a command or judge that was not scored."""
_NODE_CAUSES: Final = frozenset({"node_lost", "node_shutdown", "supervisor_lost"})
_INTERRUPTIONS_MAX: Final = 3
"""After this many in a row, a task waits for `resume`, because it may be what crashes the node."""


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
    is_node_fault = bool(config.escalate) and (blames_node or result.cause in _NODE_CAUSES)
    has_declined = declines_score(config, exited) and not blocker_of(exited)
    has_left_node = bool(exited.node) and exited.cause in _NODE_CAUSES | {"migrated"}
    if has_declined or (waiting is not None and (is_node_fault or has_left_node)):
        is_first_judge = judged is None and waiting is not None
        return _repeated(result, 0 if is_first_judge else before.repeats)
    if is_node_fault and result.cause != "wrong_answer":
        return _after_node_fault(result, exited)
    if result.score == "unsolved":
        return after_verdict(config, result)
    return result


def after_verdict(config: ProcessConfig, result: TaskResult) -> TaskResult:
    """Marks a task as queued if it has another attempt to judge, or is unsolved and has a step."""
    has_step = result.outcome == "failed" and result.next_step < step_count(config)
    if has_step or result.judged_next is not None:
        return replace(result, outcome="queued")
    return result


def _repeated(result: TaskResult, repeats: int) -> TaskResult:
    if repeats >= len(REPEAT_DELAYS_S):
        return result
    return replace(result, outcome="queued", repeats=repeats + 1, follow_ups=result.follow_ups + 1)


def _after_node_fault(result: TaskResult, exited: Process) -> TaskResult:
    last = result.history[-1]
    if last.verdict == "unsolved":
        last = replace(last, verdict="interrupted", work=None, is_discarded=was_answered(exited))
        result = with_attempt(result, last)
    verdicts = [attempt.verdict for attempt in result.history[-_INTERRUPTIONS_MAX:]]
    if verdicts.count("interrupted") < _INTERRUPTIONS_MAX:
        return replace(result, outcome="queued")
    return result
