"""Writes the page of `maxwell report --html`."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

import click

from maxwell.cli.options.output_flags import Settings
from maxwell.cli.ui.console import print_note, print_warning
from maxwell.errors import ConfigError
from maxwell.observe.call_table import escaped
from maxwell.runs.page.document import report_page
from maxwell.runs.publishing.sources import publication_of
from maxwell.units import format_bytes
from maxwell.util.user_file_io import write_file

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from maxwell.api.models import Process
    from maxwell.records.task_results import Task
    from maxwell.runs.views import ProcessView


def write_page(
    path: Path,
    batch: ProcessView,
    status: Process,
    tasks: Iterable[Task],
    *,
    run: Path | None,
    by: Sequence[str],
    with_judge: bool,
) -> None:
    """Writes a batch's report, and says what it leaves out."""
    publication = publication_of(batch, status, run, with_judge=with_judge)
    page = report_page(batch, publication, tasks, run=_shown_path(run), by=by)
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
        if withheld := publication.withheld.text:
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
