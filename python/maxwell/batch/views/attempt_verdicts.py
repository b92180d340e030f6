"""Lists the verdicts on a task's attempts, for `maxwell why JOB`."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.util.printable_text import escaped

if TYPE_CHECKING:
    from maxwell.records.api.models import Process
    from maxwell.records.judging import Judgement
    from maxwell.records.task_results import TaskAttempt, TaskResult


def with_limit_verdict(explanation: str, job: Process, result: TaskResult) -> str:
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
    """Returns nothing for one verdict without a grade, which its job's status already shows."""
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
    has_grade = any(attempt.grade is not None for attempt in result.history)
    is_at_limit = any(attempt.obstacle == "judge_limit" for attempt in result.history)
    if len(lines) > 1 or has_grade or is_at_limit:
        return [f"its task is {result.score}", *lines]
    return []


def verdict_label(judged: TaskAttempt | Judgement) -> str:
    verdict = "unscored" if judged.verdict == "interrupted" else judged.verdict
    return verdict if judged.grade is None else f"{verdict} with grade {judged.grade:g}"


def _verdict_text(judged: TaskAttempt | Judgement) -> str:
    verdict = verdict_label(judged)
    return f"{verdict} ({escaped(judged.reason)})" if judged.reason else verdict
