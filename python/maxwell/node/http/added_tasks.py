"""Compares the list of `maxwell resume --tasks` with its batch's, outside the engine's loop."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, cast

from msgspec.structs import replace

from maxwell.batch.task_matching import added_rows, corrected_list
from maxwell.client.task_lists.task_numbers import numbered, omitted_numbers, without_column
from maxwell.config.batches import BATCH_COUNT_MAX, COUNT_MAX
from maxwell.errors import ConfigError
from maxwell.node.rpc.batch_messages import GetTasks, TaskPage
from maxwell.records.task_results import TaskList

if TYPE_CHECKING:
    from maxwell.node.http.engine_client import EngineClient
    from maxwell.records.api.models import Submission


async def with_only_added_tasks(engine: EngineClient, submission: Submission) -> Submission:
    """Reduces the list of a resume to its new rows, and adds them to `count` and `parallel`.

    If it corrects judge-only values for a new judge, it becomes the batch's whole list instead.

    Raises:
        MaxwellError: the batch is unknown, or cannot take the list.
    """
    process = dict(submission.process or {})
    if not submission.is_resume or submission.tasks is None or "name" not in process:
        return submission
    name = str(process["name"])
    known, is_exact = await _stored_list(engine, name)
    hidden: list[str] = []
    if submission.has_new_judge and isinstance(judge_only := process.get("judge_only"), list):
        hidden = [str(column) for column in cast("list[object]", judge_only)]
    count, rows = await asyncio.to_thread(
        _changes, name, known, submission.tasks, hidden, is_exact=is_exact
    )
    if count > BATCH_COUNT_MAX:
        raise ConfigError(
            f"tasks: the batch would have {count:,} rows (maximum {BATCH_COUNT_MAX:,})",
            code="MX1006",
            hint="submit the new rows as another batch",
        )
    process["count"] = count
    if submission.has_default_parallel:
        process["parallel"] = min(count, COUNT_MAX)
    tasks = TaskList(known.columns, rows) if rows else None
    return replace(submission, process=process, tasks=tasks)


def _changes(
    name: str, known: TaskList, given: TaskList, correctable: list[str], *, is_exact: bool
) -> tuple[int, list[list[str]]]:
    """Returns the length of a batch's next list, and the rows that the engine must store."""
    numbers = omitted_numbers(known, given)  # The position of a generated `id` column, or None.
    whole = known if numbers is None else without_column(known, numbers)
    if correctable:
        whole = corrected_list(name, whole, given, correctable, is_exact=is_exact)
    whole = replace(whole, rows=[*whole.rows, *added_rows(name, whole, given, is_exact=is_exact)])
    if numbers is not None:
        whole = numbered(whole, numbers, given.vary)
    is_corrected = whole.rows[: len(known.rows)] != known.rows
    return len(whole.rows), list(whole.rows if is_corrected else whole.rows[len(known.rows) :])


async def _stored_list(engine: EngineClient, name: str) -> tuple[TaskList, bool]:
    """Returns a batch's list, and `TaskTemplate.has_exact_values`."""
    columns: list[str] = []
    rows: list[list[str]] = []
    while (page := await engine.request(GetTasks(name, after=len(rows)), TaskPage)).tasks:
        columns = list(page.tasks[0].values)
        if not columns:
            raise ConfigError(f"tasks: batch {name!r} has no task list", code="MX1009")
        rows += (list(task.values.values()) for task in page.tasks)
    return TaskList(columns, rows), page.progress.has_exact_values
