"""Finds the job of a task by the name that a batch's summary gives it."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from maxwell.batch.runs.saved_run import SavedRun
from maxwell.config.batches import member_name
from maxwell.config.tasks import ID_COLUMN, TaskTemplate
from maxwell.config.variants import combinations, label_names
from maxwell.errors import NodeError, choices_hint

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.batch.runs.readers import NodeReader, ProcessReader

_TASK_NUMBER: Final = re.compile(r"[1-9][0-9]{0,9}")
_VARIANTS_MAX: Final = 32


def job_or_task(client: NodeReader, batch: str, name: str) -> ProcessReader:
    """Returns the job with this name or, if there is none, that of the batch's task with this ID.

    Raises:
        NodeError: MX2002 if several tasks, or several variants of one, have the ID, or if it is the
            number of a task with several variants.
    """
    job = client.process(name)
    try:
        job.info()
    except NodeError as error:
        if error.code != "MX2002":
            raise
    else:
        return job
    row_ids = _matching_rows(client.process(batch), name)
    if not row_ids and (jobs := _variants_of_number(client.process(batch), name)):
        listed = ", ".join(jobs[:_VARIANTS_MAX]) + (", …" if len(jobs) > _VARIANTS_MAX else "")
        raise NodeError(
            f"task {name} has {len(jobs):,} jobs", code="MX2002", hint=f"expected one of: {listed}"
        )
    if len(row_ids) > 1:
        is_distinct = len(set(row_ids.values())) == len(row_ids)
        raise NodeError(
            f"task {name!r} has {len(row_ids):,} jobs",
            code="MX2002",
            hint=choices_hint("", list(row_ids.values() if is_distinct else row_ids)),
        )
    return client.process(next(iter(row_ids), name))


def _matching_rows(batch: ProcessReader, wanted: str) -> dict[str, str]:
    """Maps the job of each row with this ID to the ID with the row's varied values."""
    if not (progress := batch.info().batch):
        return {}
    template = TaskTemplate(list(progress.columns), vary=progress.vary)
    if progress.id_column.lower() != ID_COLUMN:
        template = replace(template, other_id=progress.id_column)
    if (position := template.id_position) is None:
        return {}
    id_column = template.id_column
    row_ids: dict[str, str] = {}
    for index, values in enumerate(_rows(batch), start=1):
        if values.get(id_column, "") not in wanted:
            continue  # A shortcut for large batches: every form of an ID includes that value.
        row = [values.get(column, "") for column in template.columns]
        (row_id,) = template.row_ids([row])
        if wanted in (row_id, row[position], f"{id_column}={row[position]}"):
            row_ids[member_name(batch.name, index)] = row_id
    return row_ids


def _variants_of_number(batch: ProcessReader, wanted: str) -> list[str]:
    """Names the jobs that `--vary` made of the task with this number, each with its values."""
    progress = batch.info().batch
    if not (progress and progress.vary and _TASK_NUMBER.fullmatch(wanted)):
        return []
    variants = combinations(progress.vary)
    first = (int(wanted) - 1) * len(variants) + 1
    if len(variants) == 1 or first > progress.count:
        return []
    names = label_names(progress.vary)
    jobs: list[str] = []
    for index, values in enumerate(variants, start=first):
        label = " ".join(f"{name}={values[name]}" for name in names)
        jobs.append(f"{member_name(batch.name, index)} ({label})")
    return jobs


def _rows(batch: ProcessReader) -> Iterator[dict[str, str]]:
    if isinstance(batch.node, SavedRun):
        return batch.node.results.rows()
    return (task.values for task in batch.tasks())
