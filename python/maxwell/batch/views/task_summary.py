"""Summarises a task for `maxwell why TASK`: its input, its answer and its judge's reason."""

from __future__ import annotations

import textwrap
from typing import TYPE_CHECKING, Final, NamedTuple

from rich.cells import chop_cells

from maxwell.batch.views.attempt_verdicts import score_label, verdict_label
from maxwell.records.api.batch_progress import progress_of
from maxwell.records.api.task_outputs import has_judge, was_judged
from maxwell.records.model_bill import total
from maxwell.units import format_cost, format_count
from maxwell.util.printable_text import escaped
from maxwell.views.number_format import joules
from maxwell.views.unconfirmed_format import unconfirmed_suffix

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from maxwell.records.api.models import BatchProgress, Process
    from maxwell.records.task_results import Task, TaskAttempt, TaskOutputs, TaskResult

_BODY_LINES_MAX: Final = 11
"""With the title, the advice and the blank lines between them, a summary has about 15."""
_INDENT: Final = len("  attempts  ")
_WIDTH_MIN: Final = 40
_SHORT_VALUE_LENGTH_MAX: Final = 30
_LONG_VALUES_MAX: Final = 3
_SEPARATOR: Final = " | "
_NO_OUTPUT: Final = "(no output)"

GAP: Final = "[…]"
_TAB_WIDTH: Final = 4


class Excerpt(NamedTuple):
    """A text, which keeps its beginning and its end if it has to be shortened."""

    text: str
    lines_max: int
    prefers_end: bool = False
    """Whether its end matters most, as in a traceback or an answer that follows its reasoning."""


_Row = tuple[str, Excerpt]


def fit(excerpts: Sequence[Excerpt], *, width: int, lines_max: int) -> list[list[str]]:
    """Returns the lines of each excerpt. All get one, and share the rest of `lines_max` in turn."""
    wrapped = [_wrap(excerpt, width) for excerpt in excerpts]
    wanted = [min(len(lines), one.lines_max) for lines, one in zip(wrapped, excerpts, strict=True)]
    counts = [1] * len(excerpts)
    for count in range(2, lines_max + 1):
        for place in range(len(excerpts)):
            if wanted[place] >= count and sum(counts) < lines_max:
                counts[place] = count
    return [
        _shorten(lines, count, width, prefers_end=excerpt.prefers_end)
        for lines, count, excerpt in zip(wrapped, counts, excerpts, strict=True)
    ]


def _wrap(excerpt: Excerpt, width: int) -> list[str]:
    """Wraps a text, except for blank lines and a middle that could never be shown."""
    lines = [line for line in excerpt.text.split("\n") if line.strip(" \t\r")]
    kept = excerpt.lines_max + 1
    if len(lines) > 2 * kept:
        lines = lines[:kept] + lines[-kept:]
    return [part for line in lines for part in _wrap_line(line, width, kept)] or [""]


def _wrap_line(line: str, width: int, kept: int) -> list[str]:
    line = line.rstrip(" \t\r")
    if len(line) > 2 * kept * width:
        line = f"{line[: kept * width]} {GAP} {line[-kept * width :]}"
    line = escaped(line.expandtabs(_TAB_WIDTH))
    parts = textwrap.wrap(line, width, break_on_hyphens=False)
    return [piece for part in parts for piece in chop_cells(part, width)]  # Some glyphs are wide.


def _shorten(lines: list[str], count: int, width: int, *, prefers_end: bool) -> list[str]:
    if len(lines) <= count:
        return lines
    room = width - len(GAP) - 1
    if count == 1 and prefers_end:
        return [f"{GAP} {chop_cells(lines[-1][::-1], room)[0][::-1].strip()}"]
    first_count = 1 if prefers_end else (count + 1) // 2
    first, last = lines[:first_count], lines[len(lines) - (count - first_count) :]
    return [*first[:-1], f"{chop_cells(first[-1], room)[0].rstrip()} {GAP}", *last]


class TaskFacts(NamedTuple):
    """A task, and the attempt that its summary shows."""

    batch: Process
    job: Process
    """The task's latest job."""
    task: Task
    attempt: TaskAttempt
    """The attempt that runs now, or else the one that decides the score."""
    outputs: TaskOutputs
    difference: str = ""
    """Where the latest job's requests first left those whose replies it could have reused."""


def summary_lines(facts: TaskFacts, *, state: str, width: int) -> list[str]:
    """Returns the title and the body. `state` is the title for a job that has not ended."""
    width = max(width, _WIDTH_MIN)
    title = state if facts.job.outcome is None else _verdict(facts)
    (lines,) = fit([Excerpt(title, 3)], width=width, lines_max=3)
    lines.append("")
    rows = [
        *_error_rows(facts, width - _INDENT),
        *_input_rows(facts.task.values),
        *_output_rows(facts),
        *_record_rows(facts),
    ]
    excerpts = [excerpt for _, excerpt in rows]
    fitted = fit(excerpts, width=width - _INDENT, lines_max=_BODY_LINES_MAX)
    for (label, _), texts in zip(rows, fitted, strict=True):
        for place, text in enumerate(texts):
            lines.append(f"  {'' if place else label}".ljust(_INDENT) + text)
    return lines


def _verdict(facts: TaskFacts) -> str:
    result = facts.task.result
    title = f"{facts.job.name}: {score_label(result, progress_of(facts.batch))}"
    if result.is_solved_by_extra_try:
        title += " by an extra try"
    if result.outcome in {"queued", "active"}:
        return f"{title}, and will be continued"
    reason = result.reason.removeprefix("not scored: ")
    return f"{title} ({reason})" if reason else title


def _error_rows(facts: TaskFacts, width: int) -> Iterator[_Row]:
    """Gives the start of the error, which names an exception. Outputs show only their ends."""
    error = facts.attempt.error
    if error and not (len(error) <= width and facts.outputs.judge.rstrip().endswith(error)):
        yield "error", Excerpt(error, 3)


def _input_rows(values: Mapping[str, str]) -> Iterator[_Row]:
    """Gives the first long values lines of their own, and lists the others together."""
    long_columns = [name for name, text in values.items() if len(text) > _SHORT_VALUE_LENGTH_MAX]
    shown = long_columns[:_LONG_VALUES_MAX]
    excerpts = [Excerpt(f"{column}: {values[column]}", 4) for column in shown]
    others = [
        f"{column}: {'…' if column in long_columns else text}".replace("\n", "\\n")
        for column, text in values.items()
        if column not in shown
    ]
    if others:
        excerpts.append(Excerpt(_SEPARATOR.join(others), 2))
    for place, excerpt in enumerate(excerpts):
        yield "" if place else "input", excerpt


def _output_rows(facts: TaskFacts) -> Iterator[_Row]:
    outputs, work = facts.outputs, facts.attempt.work
    yield "answer", Excerpt(_or_no_output(outputs.job), 6, prefers_end=True)
    is_clean = work is not None and work.command.cause == "exited" and not work.command.exit_code
    errors = outputs.job_errors.rstrip().removesuffix(facts.attempt.error)
    if errors.strip() and not (is_clean and outputs.job.strip()):
        yield "stderr", Excerpt(errors, 4, prefers_end=True)
    if was_judged(facts.attempt, has_judge=has_judge(facts.batch)):
        yield "judge", Excerpt(_or_no_output(outputs.judge), 5, prefers_end=True)
    elif has_judge(facts.batch):
        yield "judge", Excerpt("(has not run)", 1)


def _or_no_output(text: str) -> str:
    return text if text.strip() else _NO_OUTPUT


def _record_rows(facts: TaskFacts) -> Iterator[_Row]:
    result, progress = facts.task.result, progress_of(facts.batch)
    attempts = [_attempt_text(attempt, facts, progress) for attempt in result.history]
    is_judged_again = any(
        one.work and (one.work.replaced or one.work.loss) for one in result.history
    )
    is_plain = result.history == (facts.attempt,) and not (progress.steps or is_judged_again)
    if attempts and not is_plain:
        yield "attempts", Excerpt(_SEPARATOR.join(attempts), 3)
    errors = [
        f"{bill.model}: {bill.last_error}"
        for bill in facts.job.models
        if bill.last_error and bill.last_error not in result.reason
    ]
    if warnings := [*errors, *facts.job.warnings]:
        yield "warning", Excerpt("\n".join(warnings), 3)
    yield "cost", Excerpt(_cost_text(result, facts.job), 2)
    if facts.difference:
        yield "differs", Excerpt(facts.difference, 3)


def _attempt_text(attempt: TaskAttempt, facts: TaskFacts, progress: BatchProgress) -> str:
    notes: list[str] = []
    if attempt.step < len(progress.steps):
        notes.append(progress.steps[attempt.step].value)
    reason = attempt.reason.removeprefix("not scored: ")
    is_in_title = facts.job.outcome is not None and reason in facts.task.result.reason
    if attempt.verdict == "interrupted" and reason and not is_in_title:
        notes.append(reason)
    if attempt in facts.task.result.extra_tries:
        notes.append("an extra try")
    if attempt.work is not None and attempt.work.replaced:
        notes.append(f"{verdict_label(attempt.work.replaced[-1])} by the previous judge")
    if attempt.work is not None and attempt.work.loss:
        notes.append(f"could not be judged again: {attempt.work.loss}")
    if attempt == facts.attempt and len(facts.task.result.history) > 1:
        notes.append("shown above")
    text = f"{attempt.number} {verdict_label(attempt)}"
    return f"{text} ({', '.join(notes)})" if notes else text


def _cost_text(result: TaskResult, job: Process) -> str:
    """Covers all attempts. A task's result omits the job that is running."""
    is_running = job.outcome is None
    running = total(job.models if is_running else ())
    energy = joules(result.energy_uj + (job.used_uj if is_running else 0))
    calls = result.calls + running.calls
    reused = running.reused + sum(attempt.reused for attempt in result.history)
    if not (calls or reused):
        return f"{energy}, and no model calls"
    cost = format_cost(result.cost_microusd + running.cost_microusd)
    cost += unconfirmed_suffix(result.unconfirmed_microusd + running.unconfirmed_microusd)
    text = f"{cost} for {format_count(calls, 'model call')}, and about {energy}"
    return f"{text}; reused {format_count(reused, 'reply', 'replies')}" if reused else text
