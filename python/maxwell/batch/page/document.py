"""Writes a batch's score, comparison and tasks into one HTML document."""

from __future__ import annotations

import base64
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec
from msgspec.structs import replace

from maxwell.batch.comparison.groups import ComparisonBuilder
from maxwell.batch.page.contents import Summary
from maxwell.batch.page.excerpts import Excerpt, Excerpts
from maxwell.batch.page.settings import BatchSettings
from maxwell.batch.page.task_list import RUNS_MAX, TaskListBuilder
from maxwell.batch.page.transcripts import TranscriptBudget
from maxwell.batch.publishing.sources import has_energy_meter
from maxwell.batch.runs.advice import completed_advice
from maxwell.batch.runs.exported_tasks import all_tasks, exported_tasks
from maxwell.batch.views.failures import failure_lines
from maxwell.batch.views.pick_text import table_size_text
from maxwell.batch.views.scores import is_unjudged, judge_error_text, loss_text, score_text
from maxwell.batch.views.threshold import threshold_text
from maxwell.config.variants import has_repetitions
from maxwell.errors import ConfigError
from maxwell.records.api.batch_progress import progress_of
from maxwell.records.model_bill import total
from maxwell.units import format_count
from maxwell.util.printable_text import encodable
from maxwell.views.discount_format import reuse_text
from maxwell.views.pages.assembly import assembled_page, content_policy, script_json

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from maxwell.batch.page.contents import ListedTask
    from maxwell.batch.publishing.masking import Masker
    from maxwell.batch.publishing.publication import Publication
    from maxwell.batch.runs.readers import ProcessReader
    from maxwell.records.api.models import Process
    from maxwell.records.comparison import Comparison
    from maxwell.records.task_results import Task

TEXT_BYTES_MAX: Final = 50_000_000
"""Limit on all inputs, outputs and transcripts. Chromium opens that much in a few seconds."""
_OUTPUTS_SHARE: Final = 0.6
"""The most that inputs and outputs take of it in a batch with transcripts."""
_PLOT_SIZE_IN: Final = (4.4, 2.7)
_BILL_FIELDS: Final = (
    "cost_microusd", "unconfirmed_microusd", "estimated_microusd", "energy_uj", "unconfirmed_uj",
)  # fmt: skip


class ReportPage(NamedTuple):
    """A page, and what it leaves out to limit its size."""

    html: bytes
    omissions: list[str]


class PageContents(NamedTuple):
    """All that a page shows of one batch, except for its comparison."""

    summary: Summary
    tasks: dict[int, ListedTask]
    """By their number in the original list."""
    omissions: list[str]


def report_page(
    batch: ProcessReader,
    publication: Publication,
    rows: Iterable[Task],
    *,
    run: str = "",
    by: Sequence[str] = (),
    text_bytes_max: int = TEXT_BYTES_MAX,
    runs_max: int = RUNS_MAX,
) -> ReportPage:
    """Builds the report of a batch.

    Args:
        batch: the batch, on a node or in a saved run.
        publication: what may be shown of it.
        rows: all of its rows. Any `outputs` that they lack are read from the batch.
        run: the value of `--run` in the commands that it advises; empty for a batch on a node.
        by: the columns to compare, instead of the varied names.
        text_bytes_max: the room for inputs, outputs and transcripts.
        runs_max: the number of rows after which no further task is listed.

    Raises:
        ConfigError: a column of `by` is withheld, or the page would have a secret.
    """
    check_published(by, publication)
    status = publication.status
    progress = progress_of(status)
    groups = ComparisonBuilder(status, by) if by or progress.vary or progress.is_graded else None

    def compared(row: Task) -> Task:
        if groups is not None:
            groups.add(replace(row, values=publication.values(row)))
        return row

    contents = page_contents(batch, publication, map(compared, rows), text_bytes_max, runs_max)
    comparison = None
    if groups is not None:
        comparison = groups.comparison(has_energy_meter=has_energy_meter(batch.node, status))
        comparison = _with_options(comparison, ["--run", run] if run else [])
    html = document(
        contents.summary, comparison, list(contents.tasks.values()), [publication.masker]
    )
    return ReportPage(html, contents.omissions)


def page_rows(batch: ProcessReader, count: int) -> Iterator[Task]:
    """Yields the rows. The page of a large batch reads the outputs of only those that it lists."""
    return all_tasks(
        exported_tasks(batch) if count <= RUNS_MAX else batch.tasks(), batch.name, count
    )


def check_published(by: Sequence[str], publication: Publication) -> None:
    """Raises `ConfigError` (MX1009) if a column to compare is withheld."""
    if withheld := set(by).intersection(publication.withheld.columns):
        raise ConfigError(
            f"--by {min(withheld)!r} would publish a judge-only column",
            code="MX1009",
            hint="add --with-judge to include it",
        )


def page_contents(
    batch: ProcessReader,
    publication: Publication,
    rows: Iterable[Task],
    text_bytes_max: int,
    runs_max: int,
) -> PageContents:
    """Lists the tasks of `rows`, and describes the batch. See `report_page` for the arguments."""
    status = publication.status
    progress, settings = progress_of(status), BatchSettings(status, publication.history)
    has_transcripts = status.has_transcripts and bool(status.models)
    excerpts = Excerpts(int(text_bytes_max * (_OUTPUTS_SHARE if has_transcripts else 1)))
    listed = TaskListBuilder(batch.node, publication, settings, excerpts, runs_max)
    for row in rows:
        listed.add(row)
    bytes_left = text_bytes_max - excerpts.size_bytes
    transcripts = TranscriptBudget(batch, publication, listed.histories, bytes_left)
    if has_transcripts:
        transcripts.add_to(listed.tasks.values())

    shortened_count = excerpts.shortened_count + transcripts.shortened_count
    omissions = list(_omissions(listed, shortened_count, transcripts.left_out_count))
    notices = [publication.masker.text(settings.redacted(n)) for n in _score_notices(batch, status)]
    if publication.withheld.text:
        notices.append(f"the page withholds {encodable(publication.withheld.text)}")
    summary = Summary(
        name=status.name,
        about=_about(status, listed),
        score=score_text(progress),
        failures=failure_lines(status, settings.redacted),
        score_counts=dict(listed.score_counts),
        notices=[*notices, *omissions],
        command=settings.command,
        settings=settings.listed(),
        status=shared_status(status),
        columns=listed.columns,
        judge_only=list(publication.judge_only),
        input_column=listed.input_column,
        variants=listed.variants,
        has_repetitions=has_repetitions(progress.vary),
    )
    return PageContents(summary, listed.tasks, omissions)


def _with_options(comparison: Comparison, run_options: Sequence[str]) -> Comparison:
    """Completes the commands that a pick advises."""
    if (pick := comparison.pick) is None:
        return comparison
    statements = tuple(completed_advice(text, (), run_options) for text in pick.statements)
    return replace(comparison, pick=replace(pick, statements=statements))


def document(
    summary: Summary,
    comparison: Comparison | None,
    tasks: list[ListedTask],
    maskers: Sequence[Masker],
) -> bytes:
    """Inserts the data last, so that none of it is taken for a placeholder or a script."""
    summary = replace(summary, comparison=comparison, plot=_plot_url(comparison))
    records = msgspec.to_builtins(tasks, enc_hook=Excerpt.encoded)
    for masker in maskers:
        masker.require_clean_record(msgspec.to_builtins(summary), "the page's summary")
        for number, record in enumerate(records, 1):
            masker.require_clean_record(record, f"row {number} of the page's tasks")
    page = assembled_page("maxwell.batch.page", "report.html")
    start, _, rest = page.replace("__POLICY__", content_policy(page)).partition("__SUMMARY__")
    middle, _, end = rest.partition("__TASKS__")
    summary_block = _data_block("summary-data", summary)
    task_block = _data_block("task-data", records)
    return f"{start}{summary_block}{middle}{task_block}{end}".encode()


def _data_block(name: str, value: object) -> str:
    return f'<script type="application/json" id="{name}">{script_json(value)}</script>'


def _about(status: Process, listed: TaskListBuilder) -> str:
    sizes = [format_count(listed.task_count, "task")]
    if len(listed.variants) > 1:
        sizes.append(format_count(len(listed.variants), "variant"))
    if listed.repetitions > 1:
        sizes.append(format_count(listed.repetitions, "repetition"))
    submitted = status.submitted_at[: len("2026-11-02T12:00")].replace("T", " ")
    return f"{' × '.join(sizes)} · submitted {submitted} UTC"


def _score_notices(batch: ProcessReader, status: Process) -> Iterator[str]:
    """Yields what a reader must know to interpret the score."""
    progress = progress_of(status)
    if status.outcome is None:
        yield (
            f"the batch had not ended, with {progress.active:,} active and {progress.queued:,} "
            "queued, which the list shows as unscored"
        )
    elif status.outcome != "finished" or status.paused_by_user:
        yield f"the batch stopped early: {status.reason or status.outcome}"
    if is_unjudged(progress):
        yield "no judge has checked the answers, so solved means that the command exited with 0"
    if progress.outside_pilot:
        rows = f"{progress.count - progress.outside_pilot:,} of {progress.count:,} runs"
        yield f"this is a pilot of {rows}; the others are not listed"
    if progress.skipped:
        rows = f"{progress.skipped:,} of {table_size_text(progress)}"
        yield f"the table is partial: the pick skipped {rows}, which are not listed"
    if (bill := total(status.models)).reused or progress.replay:
        yield reuse_text(bill.reused, bill.reused_microusd, progress.replay)
    if progress.solved_min and status.outcome is not None:
        yield threshold_text(batch.threshold(), progress)
    yield from filter(None, (loss_text(progress), judge_error_text(progress)))


def _omissions(listed: TaskListBuilder, shortened_count: int, left_out_count: int) -> Iterator[str]:
    if len(listed.tasks) < listed.task_count:
        yield (
            f"to limit its size, the page lists only {len(listed.tasks):,} of "
            f"{listed.task_count:,} tasks, preferring those that were not solved; the score and "
            "the comparison cover all, and so does `maxwell report --csv`"
        )
    parts: list[str] = []
    if shortened_count:
        parts.append(f"the middle of {format_count(shortened_count, 'long text')}")
    if left_out_count:
        parts.append(format_count(left_out_count, "transcript"))
    if parts:
        yield f"to limit its size, the page leaves out {' and '.join(parts)}, and marks where"


def shared_status(status: Process) -> dict[str, object]:
    """Returns a status as `Summary.status` has it."""
    progress = progress_of(status)
    return {
        "used_uj": status.used_uj,
        "energy_uj": status.energy_uj,
        "bits_q32": status.bits_q32,
        "has_soft_limit": status.has_soft_limit,
        "models": [{key: getattr(bill, key) for key in _BILL_FIELDS} for bill in status.models],
        "batch": {
            "count": progress.count,
            "succeeded": progress.succeeded,
            "has_exact_values": progress.has_exact_values,
            "has_judge": progress.has_judge,
            "skipped": progress.skipped,
            "delays_ns": progress.delays_ns,
            "total_spend_max_microusd": progress.total_spend_max_microusd,
            "escalate": progress.escalate,
            "steps": progress.steps,
            "curve": progress.curve,
        },
    }


def _plot_url(comparison: Comparison | None) -> str:
    if comparison is None or not (comparison.columns and comparison.compared_tasks):
        return ""
    from maxwell.batch.comparison.plot import comparison_svg

    # The page has the notes and the pick beside the plot.
    svg = comparison_svg(replace(comparison, notes=(), pick=None), size_in=_PLOT_SIZE_IN)
    return f"data:image/svg+xml;base64,{base64.b64encode(svg).decode()}"
