"""Words the verdicts on a task and on its attempts, for `maxwell why JOB`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.batch.views.scores import SUCCEEDED_UNJUDGED, is_unjudged
from maxwell.records.grades import task_grade
from maxwell.util.printable_text import escaped

if TYPE_CHECKING:
    from maxwell.records.api.models import BatchProgress, Process
    from maxwell.records.judging import Judgement, Judging
    from maxwell.records.task_results import Task, TaskAttempt, TaskResult


def with_verdicts(explanation: str, job: Process, task: Task | None) -> str:
    """Adds the verdict on each attempt, or else the job's captures, to the node's explanation."""
    if task is not None and (lines := verdict_lines(task.result)):
        return "\n".join([_with_limit_verdict(explanation, job, task.result), *lines, ""])
    if not (captures := _captures(job.judging or None)):
        return explanation
    lines = [f"its {name} is {value}" for name, value in captures.items()]
    return "\n".join([explanation, *lines, ""])


def _with_limit_verdict(explanation: str, job: Process, result: TaskResult) -> str:
    """Replaces the title of a job whose answer is unsolved because its judge reached a limit.

    The job itself ended without a verdict. Only its batch knows that this happened twice.
    """
    if not (job.cause == "judge_failed" and job.judging and job.judging.reached_limit):
        return explanation
    if not (result.history and (attempt := result.history[-1]).obstacle == "judge_limit"):
        return explanation
    _, separator, body = explanation.partition("\n\n")
    return f"{job.name}: unsolved\n  {escaped(attempt.reason)}{separator}{body}"


def verdict_lines(result: TaskResult) -> list[str]:
    """Returns nothing for one verdict without captures, which its job's status already shows."""
    extra = {attempt.number for attempt in result.extra_tries}
    lines: list[str] = []
    for attempt in result.history:
        note = ", an extra try" if attempt.number in extra else ""
        lines.append(f"  attempt {attempt.number}{note}: {_verdict_text(attempt)}")
        if (work := attempt.work) is None:
            continue
        lines += [f"    replaced verdict: {_verdict_text(old)}" for old in reversed(work.replaced)]
        if work.loss:
            lines.append(f"    could not be judged again: {escaped(work.loss)}")
    has_captures = any(map(_captures, result.history))
    is_at_limit = any(attempt.obstacle == "judge_limit" for attempt in result.history)
    if len(lines) > 1 or has_captures or is_at_limit:
        return [f"its task is {result.score}", *lines]
    return []


def verdict_label(judged: TaskAttempt | Judgement) -> str:
    verdict = "unscored" if judged.verdict == "interrupted" else judged.verdict
    return _with_captures(verdict, _captures(judged))


def score_label(result: TaskResult, batch: BatchProgress) -> str:
    """Like `verdict_label`, for a task. If it was rejected without a grade, it has the floor."""
    if result.score == "solved" and is_unjudged(batch):
        return SUCCEEDED_UNJUDGED
    captures = {} if result.score == "unscored" else _captures(result.deciding_attempt)
    if batch.grade_floor is not None and (grade := task_grade(result)) is not None:
        captures["grade"] = f"{grade.value(batch.grade_floor):g}"
    return _with_captures(result.score, captures)


def _captures(judged: TaskAttempt | Judgement | Judging | None) -> dict[str, str]:
    """Formats the values that were read from a judge's output, by name."""
    return {} if judged is None or judged.grade is None else {"grade": f"{judged.grade:g}"}


def _with_captures(verdict: str, captures: dict[str, str]) -> str:
    text = " and ".join(f"{name} {value}" for name, value in captures.items())
    return f"{verdict} with {text}" if text else verdict


def _verdict_text(judged: TaskAttempt | Judgement) -> str:
    verdict = verdict_label(judged)
    return f"{verdict} ({escaped(judged.reason)})" if judged.reason else verdict
