"""Writes the page of `maxwell report --html`."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

import click

from maxwell.batch.comparison.page import comparison_page
from maxwell.batch.page.document import page_rows, report_page
from maxwell.batch.publishing.sources import publication_of
from maxwell.batch.runs.exported_tasks import batch_status
from maxwell.cli.options.output_flags import Settings
from maxwell.cli.ui.console import print_note, print_warning
from maxwell.errors import ConfigError
from maxwell.units import format_bytes
from maxwell.util.printable_text import escaped
from maxwell.util.user_file_io import write_file

if TYPE_CHECKING:
    from collections.abc import Sequence

    from maxwell.batch.comparison.opening import ComparedRun
    from maxwell.batch.page.document import ReportPage
    from maxwell.batch.publishing.publication import Publication
    from maxwell.batch.runs.readers import ProcessReader


def write_page(
    batch: ProcessReader, path: Path, *, run: Path | None, by: Sequence[str], with_judge: bool
) -> None:
    """Writes a batch's report, and says what it leaves out."""
    status, progress = batch_status(batch)
    publication = publication_of(batch, status, run, with_judge=with_judge)
    rows = page_rows(batch, progress.count)
    page = report_page(batch, publication, rows, run=_shown_path(run), by=by)
    _write(path, page, [publication], with_judge=with_judge)


def write_comparison_page(
    path: Path, runs: Sequence[ComparedRun], *, by: Sequence[str], with_judge: bool
) -> None:
    """Writes the report of several runs, and says what it leaves out."""
    publications = [
        publication_of(run.batch, run.status, run.path, with_judge=with_judge) for run in runs
    ]
    _write(path, comparison_page(runs, publications, by), publications, with_judge=with_judge)


def _write(
    path: Path, page: ReportPage, publications: Sequence[Publication], *, with_judge: bool
) -> None:
    try:
        write_file(path, page.html)
    except OSError as error:
        raise ConfigError(
            f"failed to write {path}: {error.strerror}",
            code="MX1002",
            hint="choose a file in a writable directory",
        ) from error
    if not click.get_current_context().ensure_object(Settings).quiet:
        print_note(f"maxwell: wrote {path} ({format_bytes(len(page.html))})")
        for withheld in dict.fromkeys(filter(None, (one.withheld.text for one in publications))):
            advice = "" if with_judge else "; --with-judge includes them"
            print_note(f"maxwell: the page withholds {escaped(withheld)}{advice}")
    for notice in page.omissions:
        print_warning(notice)


def _shown_path(run: Path | None) -> str:
    """Names a run, but reveals no path outside the working directory, since pages are shared."""
    if run is None:
        return ""
    path = Path(os.path.relpath(run))
    return "DIR" if os.pardir in path.parts else str(path)
