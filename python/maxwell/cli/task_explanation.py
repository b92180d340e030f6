"""Explains a batch's job as a task, for `maxwell why`."""

from __future__ import annotations

from contextlib import suppress
from itertools import islice
from typing import TYPE_CHECKING, Final

from maxwell.batch.views.task_summary import TaskFacts, summary_lines
from maxwell.cli.ui.advised_commands import with_node
from maxwell.config.batches import split_member_name
from maxwell.errors import MaxwellError
from maxwell.records.api.task_outputs import has_judge, missing_outputs, split_log
from maxwell.records.judging import AttemptWork
from maxwell.records.task_results import TaskAttempt

if TYPE_CHECKING:
    from maxwell.batch.runs.readers import ProcessReader
    from maxwell.records.api.models import Process
    from maxwell.records.task_results import Task

_LENGTH_MAX: Final = 200_000
"""A summary shows only a few lines from the ends of each output."""
_NEW_CALLS_MAX: Final = 32
"""Only concurrent calls can end before the first one that differs."""


def own_task(job: ProcessReader, status: Process) -> Task | None:
    """Asks the job's batch, if it has one, because another node may have run the job."""
    batch, index = split_member_name(job.name)
    if not batch:
        return None
    try:
        task = job.node.process(batch).task(index)
    except MaxwellError:  # A single job can have such a name too.
        return None
    if task is None:
        return None
    is_own = status.pid in task.result.pids or task.result.outcome == "active"
    return task if is_own else None


def task_facts(job: ProcessReader, status: Process, task: Task) -> TaskFacts | None:
    """Returns None for a mere copy of a job, which has neither an input nor a judge."""
    batch = job.node.process(split_member_name(job.name)[0]).info()
    is_judged = has_judge(batch)
    if not (task.values or is_judged):
        return None
    attempt = _shown_attempt(status, task)
    if attempt is None:
        return None
    try:
        frames = job.output(follow=False, attempt=attempt.number if status.outcome else 0)
        outputs = split_log(frames, attempt, has_judge=is_judged, length_max=_LENGTH_MAX)
    except MaxwellError as error:
        outputs = missing_outputs(error.message, attempt, has_judge=is_judged)
    difference = _first_difference(job) if batch.has_transcripts else ""
    return TaskFacts(batch, status, task, attempt, outputs, difference)


def _first_difference(job: ProcessReader) -> str:
    """Names the first call in a job's transcript that has missed its recorded replies."""
    with suppress(MaxwellError):
        numbered = enumerate(job.transcript(on_gap=lambda _: None), 1)
        new = ((number, exchange) for number, exchange in numbered if not exchange.is_reused)
        for number, exchange in islice(new, _NEW_CALLS_MAX):
            if exchange.difference:
                caller = ", by the judge" if exchange.is_judge else ""
                return f"at call {number}{caller}: {exchange.difference}"
    return ""


def _shown_attempt(status: Process, task: Task) -> TaskAttempt | None:
    result = task.result
    if status.outcome is not None:
        return result.deciding_attempt
    work = AttemptWork(command=status.judging.command) if status.judging else None
    running = TaskAttempt(number=result.next_attempt, verdict="interrupted", work=work)
    return result.judged_next or running


def task_summary(facts: TaskFacts, explanation: str, *, width: int, is_verbose: bool) -> list[str]:
    """Returns the summary, and the commands that show more. `explanation` is the node's."""
    state = explanation.partition("\n\n")[0]
    lines = summary_lines(facts, state=state, width=width)
    name, result = facts.job.name, facts.task.result
    is_latest = facts.job.outcome is None or facts.attempt == result.history[-1]
    option = "" if is_latest else f" --attempt {facts.attempt.number}"
    advice = f"for more, see `maxwell logs {name}{option}`"
    if not is_verbose:
        advice += f" or `maxwell why {name} -v`"
    lines += ["", with_node(advice)]
    if facts.batch.has_transcripts and (result.calls or facts.attempt.reused):
        lines.append(with_node(f"for its transcript, see `maxwell calls {name} --transcript`"))
    if result.score == "unscored" and facts.batch.outcome is not None:
        lines.append(with_node(f"to continue, run `maxwell resume {facts.batch.name}`"))
    return lines
