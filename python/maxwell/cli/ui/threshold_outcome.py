"""Gives a finished batch the exit code that `--solved-min` asks for."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.cli.ui.console import print_note
from maxwell.client.requests import returncode

if TYPE_CHECKING:
    from maxwell.batch.runs.readers import NodeReader
    from maxwell.cli.options.output_flags import Settings
    from maxwell.records.api.models import Process


def has_threshold(process: Process, solved_min: str | None = None) -> bool:
    return bool(process.batch and (solved_min or process.batch.solved_min))


def report_exit_code(
    node: NodeReader, ended: Process, settings: Settings, solved_min: str | None = None
) -> int:
    """Returns the exit code of a job or batch. If a threshold decides it, prints the outcome."""
    if not (ended.batch and has_threshold(ended, solved_min)):
        return returncode(ended) or 0
    from maxwell.batch.views.threshold import threshold_text

    threshold = node.process(ended.name).threshold(solved_min)
    if threshold.exit_code or not settings.quiet:
        print_note(f"maxwell: {ended.name}: {threshold_text(threshold, ended.batch)}")
    return threshold.exit_code
