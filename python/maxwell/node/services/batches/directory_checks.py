"""Rejects a batch at its submission if another run uses, or has changed, its task directories.

A directory's *record* is a file beside it that names its last user. A job locks it while it runs.
"""

from __future__ import annotations

import os
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.batch.core.results import NOT_RUN
from maxwell.batch.core.template import step_count
from maxwell.batch.directories.claims import refusal
from maxwell.batch.directories.layout import is_exclusive, task_directory
from maxwell.batch.directories.prepared import check_unchanged
from maxwell.batch.directories.records import RecordState, probe
from maxwell.batch.directories.shared_files import check_work_is_kept
from maxwell.node.services.batches.first_run import first_cursor
from maxwell.records.directory_use import DirectoryUse

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.batch.core.rerun_plan import NextRun
    from maxwell.config import JobRequest, ProcessConfig
    from maxwell.node.rpc.messages import Submit
    from maxwell.node.storage.task_store import TaskStore
    from maxwell.records.task_results import TaskResult

_CHECKED_TASKS_MAX: Final = 10_000
"""At 35 µs each, they hold up the engine for 0.35 s. Every task is checked again when it starts."""


def check_unused(
    store: TaskStore, config: ProcessConfig, request: Submit, next_run: NextRun | None
) -> None:
    """Raises `ConfigError` (MX1015) if a coming attempt's directory is not free of other runs.

    Also raises as `check_work_is_kept` does.
    """
    base, tasks = config.folder, request.tasks
    is_judged = bool(config.judge)
    if tasks is not None and next_run and not request.cluster_job and _replaces_verdicts(next_run):
        record = store.record(config.name)
        overwritten = record.code.seen.overwritten if record and record.code else ""
        check_work_is_kept(config, tasks, overwritten)
    if base is None or tasks is None or not is_exclusive(tasks, is_judged=is_judged):
        return
    # For `{id}/src`, `varying` is `{id}` and `below` is `src`. The records of both levels count.
    varying, below = tasks.split_at_last_placeholder()
    suffixes = ["/".join(("", *below[:depth])) for depth in range(len(below) + 1)]
    template_of = cache(partial(tasks.for_attempt, config.escalate))
    steps = step_count(config)
    coming = _coming_tasks(store, config, request, next_run)
    for index, row, result in islice(coming, _CHECKED_TASKS_MAX):
        for number, step in enumerate(range(result.next_step, steps), result.next_attempt):
            template = template_of(number, step)
            path = os.path.normpath(f"{base}/{template.fill([varying], row)[0]}")
            state = max(probe(path + suffix) for suffix in suffixes)  # MISSING < FREE < LOCKED
            if state is RecordState.MISSING:
                break  # No run has come this far with the task.
            if state is RecordState.LOCKED:
                use = DirectoryUse(tasks.run_id, index, number)
                directory = task_directory(template, row, use, is_judged=is_judged)
                if (error := refusal(base, directory)) is not None:
                    raise error
            elif is_judged:
                check_unchanged(Path(path + suffixes[-1]), tasks.run_id)


def _replaces_verdicts(next_run: NextRun) -> bool:
    """Returns whether a run judges the attempts of several tasks again."""
    waiting = (result.judged_next for _, result in next_run.queued())
    again = (one for one in waiting if one and one.work and one.work.replaced)
    return len(list(islice(again, 2))) > 1


def _coming_tasks(
    store: TaskStore, config: JobRequest, request: Submit, next_run: NextRun | None
) -> Iterator[tuple[int, list[str], TaskResult]]:
    if next_run is None:
        cursor = first_cursor(config, request)
        for turn in range(1, cursor.untouched(config.count) + 1):
            index = cursor.index_at(turn)
            yield index, request.task_rows[index - 1], NOT_RUN
        return
    known = config.count - len(request.task_rows)
    for index, result in next_run.queued():
        is_added = index > known
        row = request.task_rows[index - known - 1] if is_added else store.row(config.name, index)
        if row is not None and result.judged_next is None:
            yield index, row, result
