"""Writes the page of `maxwell report --html`."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING

import click

from maxwell.batch.redaction import secret_variables
from maxwell.cli.options.output_flags import Settings
from maxwell.cli.ui.console import print_note, print_warning
from maxwell.errors import ConfigError
from maxwell.observe.pages.assembly import script_json
from maxwell.records.run_directory import HISTORY_FILE
from maxwell.records.run_files import RunFiles
from maxwell.runs.page.document import report_page
from maxwell.runs.page.excerpts import encodable
from maxwell.runs.results import RECORD_BYTES_MAX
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
) -> None:
    """Writes a batch's report, and warns of what it reveals or leaves out."""
    page = report_page(batch, status, tasks, history=_history(run), run=_shown_path(run), by=by)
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
    for notice in page.notices:
        print_warning(notice)
    for name, value in secret_variables(os.environ.items()):
        if script_json(encodable(value))[1:-1].encode() in page.html:
            print_warning(f"the page contains the value of {name}; do not publish it")


def _shown_path(run: Path | None) -> str:
    """Names a run, but reveals no path outside the working directory, since pages are shared."""
    if run is None:
        return ""
    path = Path(os.path.relpath(run))
    return "DIR" if os.pardir in path.parts else str(path)


def _history(run: Path | None) -> bytes | None:
    if run is None:
        return None
    with RunFiles(run) as files:
        return files.read(HISTORY_FILE, RECORD_BYTES_MAX)
