"""Pairs the rows and the steps of a new batch with those of the run that it replays."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from maxwell.batch.runs.task_pairing import (
    PairedList,
    TaskPairing,
    list_of_run,
    row_places,
    shared_positions,
)
from maxwell.config.escalation import parse_escalation
from maxwell.config.tasks import TaskTemplate
from maxwell.config.variants import rows_per_task, with_repeat

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.batch.replay.source import SourceRun
    from maxwell.records.api.models import BatchProgress, Submission
    from maxwell.records.task_results import Task


def paired_tasks(source: SourceRun, work: Submission) -> Iterator[tuple[int, Task]]:
    """Yields the index of each new row that has a counterpart, with that counterpart.

    Raises:
        ConfigError: as for `TaskPairing`.
    """
    saved = source.saved
    earlier = list_of_run(saved.process(saved.name), source.progress, source.history)
    new = _list_of(work)
    tasks = shared_positions(TaskPairing([earlier, new]).positions)
    places = shared_positions([row_places(earlier.vary), row_places(new.vary)])
    earlier_size, new_size = rows_per_task(earlier.vary), rows_per_task(new.vary)
    for at, task in enumerate(saved.tasks()):
        number, place = divmod(at, earlier_size)
        if number in tasks and place in places:
            yield tasks[number][1] * new_size + places[place][1] + 1, task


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


def _list_of(work: Submission) -> PairedList:
    tasks = work.tasks
    assert tasks is not None, "BUG: a replay without tasks"
    vary = with_repeat(tasks.vary, tasks.repeat)
    return PairedList(
        columns=tasks.columns,
        vary=vary,
        id_column=TaskTemplate(tasks.columns, vary=vary).with_other_id(tasks.rows).id_column,
        judge_only=cast("list[str]", (work.process or {}).get("judge_only", ())),
        rows=lambda: (dict(zip(tasks.columns, row, strict=True)) for row in tasks.rows),
    )
