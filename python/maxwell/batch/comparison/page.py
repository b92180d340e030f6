"""Joins the reports of several runs in one page, on which each run is a variant."""

from __future__ import annotations

import sys
from collections import Counter
from typing import TYPE_CHECKING

from msgspec.structs import replace

from maxwell.batch.comparison.builder import RunComparisonBuilder, as_one_batch
from maxwell.batch.comparison.matching import Matches
from maxwell.batch.comparison.text_format import change_lines
from maxwell.batch.page.contents import ListedTask, Settings
from maxwell.batch.page.document import (
    TEXT_BYTES_MAX,
    ReportPage,
    check_published,
    document,
    page_contents,
    page_rows,
    shared_status,
)
from maxwell.batch.page.task_list import ID_CHARS_MAX, RUNS_MAX
from maxwell.config.variants import rows_per_task
from maxwell.records.api.batch_progress import progress_of
from maxwell.units import format_count

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from maxwell.batch.comparison.opening import ComparedRun
    from maxwell.batch.page.contents import Run, Summary
    from maxwell.batch.page.document import PageContents
    from maxwell.batch.publishing.publication import Publication
    from maxwell.records.task_results import Score


def comparison_page(
    runs: Sequence[ComparedRun],
    publications: Sequence[Publication],
    by: Sequence[str] = (),
    runs_max: int = RUNS_MAX,
) -> ReportPage:
    """Builds the page, which withholds each column that any of the publications withholds.

    Raises:
        ConfigError: as for `Matches` and `report_page`.
    """
    for publication in publications:
        check_published(by, publication)
    withheld = {column for one in publications for column in one.withheld.columns}
    matches = Matches(runs)
    runs = [
        run._replace(status=one.status, progress=progress_of(one.status))
        for run, one in zip(runs, publications, strict=True)
    ]
    builder = RunComparisonBuilder(
        runs,
        matches,
        by,
        lambda row: {
            name: value
            for name, value in publications[0].values(row).items()
            if name not in withheld
        },
    )
    comparison = builder.run_comparison()
    sizes = [rows_per_task(run.progress.vary) for run in runs]
    changes = [group.changes for group in comparison.groups if group.changes]
    changed = {name for one in changes for name in (*one.fixed, *one.broken)}
    # The page lists the fixed and broken tasks first, and as many as `runs_max` rows allow.
    chosen = sorted(matches.tasks, key=lambda task: builder.task_names[task] not in changed)
    del chosen[max(1, runs_max // sum(sizes)) :]
    parts: list[PageContents] = []
    for at, (run, publication) in enumerate(zip(runs, publications, strict=True)):
        wanted = {matches.tasks[task][at] for task in chosen}  # Their positions in this run's list.
        rows = page_rows(run.batch, run.progress.count)
        rows = (row for row in rows if (row.index - 1) // sizes[at] in wanted)
        parts.append(
            page_contents(run.batch, publication, rows, TEXT_BYTES_MAX // len(runs), sys.maxsize)
        )

    columns = [name for name in parts[0].summary.columns if name not in withheld]
    tasks: list[ListedTask] = []  # The chosen tasks for which every run's part has had room.
    for task in sorted(chosen):
        listed = [
            part.tasks.get(at + 1) for part, at in zip(parts, matches.tasks[task], strict=True)
        ]
        if len(found := [one for one in listed if one is not None]) == len(parts):
            values = dict(zip(parts[0].summary.columns, found[0].values, strict=True))
            name = builder.task_names[task][:ID_CHARS_MAX]
            tasks.append(ListedTask(name, [values[one] for one in columns], _runs(parts, found)))
    omissions = [
        f"{run.name}: {text}"
        for run, part in zip(runs, parts, strict=True)
        for text in part.omissions
    ]
    summary = _summary(runs, [part.summary for part in parts], columns, len(matches.tasks))
    if len(tasks) < len(matches.tasks):
        omissions.append(
            f"to limit its size, the page lists only {len(tasks):,} of {len(matches.tasks):,} "
            "tasks, preferring those that were fixed or broken; the comparison covers all"
        )
        summary = replace(summary, notices=[*summary.notices, omissions[-1]])
    comparison = replace(comparison, notes=(*change_lines(comparison.groups), *comparison.notes))
    maskers = [one.masker for one in publications]
    return ReportPage(document(summary, comparison, tasks, maskers), omissions)


def _runs(parts: Sequence[PageContents], listed: Sequence[ListedTask]) -> list[Run]:
    """Numbers the variants of all runs consecutively."""
    runs: list[Run] = []
    start = 0
    for part, task in zip(parts, listed, strict=True):
        runs += (replace(run, variant=start + run.variant) for run in task.runs)
        start += len(part.summary.variants)
    return runs


def _summary(
    runs: Sequence[ComparedRun], summaries: Sequence[Summary], columns: list[str], task_count: int
) -> Summary:
    named = [(run.name, one) for run, one in zip(runs, summaries, strict=True)]
    status = as_one_batch(runs)
    # A total, a curve and the cost of a solution belong to one run.
    progress = replace(
        progress_of(status),
        succeeded=0,
        total_spend_max_microusd=None,
        steps=(),
        curve=(),
        delays_ns={},
    )
    status = replace(
        status,
        batch=progress,
        used_uj=sum(run.status.used_uj for run in runs),
        energy_uj=sum(run.status.energy_uj for run in runs),
        bits_q32=sum(run.status.bits_q32 for run in runs),
    )
    first = summaries[0]
    return replace(
        first,
        name=", ".join(run.name for run in runs),
        about=f"{format_count(task_count, 'shared task')} × {len(runs)} runs",
        score=" · ".join(f"{name}: {one.score}" for name, one in named),
        failures=[f"{name}: {line}" for name, one in named for line in one.failures],
        score_counts=Counter(score for run in runs for score in _scores(run)),
        notices=[f"in {name}, {notice}" for name, one in named for notice in one.notices],
        command="",
        settings=[
            Settings(f"{name}: {part.title}", part.values)
            for name, one in named
            for part in one.settings
        ],
        status=shared_status(status),
        columns=columns,
        input_column=first.input_column if first.input_column in columns else "",
        variants=[
            f"{name}, {label}" if len(one.variants) > 1 else name
            for name, one in named
            for label in one.variants
        ],
        has_repetitions=any(one.has_repetitions for one in summaries),
    )


def _scores(run: ComparedRun) -> Iterator[Score]:
    """Yields the score of each row that the run's own score counts, even if the page omits it."""
    for row in run.batch.tasks():
        if run.progress.is_listed(row):
            yield row.result.score
