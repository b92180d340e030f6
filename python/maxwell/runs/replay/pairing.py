"""Pairs the rows and the steps of a new batch with those of the run that it replays."""

from __future__ import annotations

from itertools import tee
from typing import TYPE_CHECKING, cast

from maxwell.batch.task_matching import row_keys
from maxwell.config.escalation import parse_escalation
from maxwell.config.tasks import TaskTemplate, variable_name
from maxwell.config.variants import added_columns, with_repeat

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.api.models import BatchProgress, Submission
    from maxwell.records.task_results import Task
    from maxwell.runs.replay.source import SourceRun


def paired_tasks(source: SourceRun, work: Submission) -> Iterator[tuple[int, Task]]:
    """Yields the index of each new row that has a counterpart, with that counterpart."""
    tasks, progress = work.tasks, source.progress
    assert tasks is not None, "BUG: a replay without tasks"
    vary = with_repeat(tasks.vary, tasks.repeat)
    id_column = TaskTemplate(tasks.columns, vary=vary).with_other_id(tasks.rows).id_column
    has_ids = bool(id_column and progress.id_column)
    ignored = {
        *cast("list[str]", (work.process or {}).get("judge_only", ())),
        *added_columns(vary, tasks.columns),
        *added_columns(progress.vary, progress.columns),
    }
    hidden = {*map(variable_name, ignored)}
    columns = [c for c in tasks.columns if c in progress.columns and variable_name(c) not in hidden]
    if not (has_ids or columns):
        return
    rows = (dict(zip(tasks.columns, row, strict=True)) for row in tasks.rows)
    keys = row_keys(rows, vary, id_column if has_ids else "", columns)
    indexes = {key: index for index, key in enumerate(keys, start=1)}
    earlier, for_keys = tee(source.saved.tasks())
    earlier_keys = row_keys(
        (task.values for task in for_keys),
        progress.vary,
        progress.id_column if has_ids else "",
        columns,
    )
    for task, key in zip(earlier, earlier_keys, strict=True):
        if key in indexes:
            yield indexes[key], task


def paired_steps(progress: BatchProgress, work: Submission) -> list[int | None]:
    """Returns the earlier step for each new one: that of its value, or the first without steps."""
    escalate = (work.process or {}).get("escalate")
    values = parse_escalation(escalate).values if escalate else ()
    if not (values and progress.steps):
        return [0, *(None for _ in values[1:])]
    unused = dict(enumerate(step.value for step in progress.steps))
    steps: list[int | None] = []
    for value in values:
        steps.append(step := next((n for n, one in unused.items() if one == value), None))
        if step is not None:
            del unused[step]
    return steps
