"""Prints a node's notes, warnings and bills for submitted processes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from maxwell.batch.runs.summary import bill_lines
from maxwell.cli.ui.console import print_note, print_warning
from maxwell.cli.ui.vm_progress import vm_line
from maxwell.client import requests
from maxwell.errors import MaxwellError
from maxwell.runtimes.command.job_listeners import published_text

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from maxwell.batch.runs.readers import ProcessReader
    from maxwell.cli.options.output_flags import Settings
    from maxwell.client.sync import SyncNode
    from maxwell.records.api.models import Process, Submission
    from maxwell.records.comparison import Comparison


def announce(
    node: SyncNode, work: Submission, names: Sequence[str], settings: Settings
) -> dict[str, Sequence[str]]:
    """Prints notes and warnings for newly submitted processes.

    Returns the printed warnings by process name.
    """
    try:
        if len(names) == 1:
            processes = [node.ask(requests.process(names[0]))]
        else:
            latest = {process.name: process for process in node.processes(ended=True)}
            processes = [latest[name] for name in names if name in latest]
    except MaxwellError:
        return {}  # The submission succeeded, and `print_bill` prints the warnings.
    is_module = work.process is not None and "module" in work.process
    if is_module and not any(process.warnings for process in processes):
        return {}
    from maxwell.engine.drivers.model_calls.warnings import fleet_wide

    if not settings.quiet:
        if work.carry and processes and processes[0].vm_backend:
            print_note(f"maxwell: {vm_line(processes[0].image, processes[0].vm_backend)}")
        for process in processes:
            for one in process.ports:
                where = " on the node" if node.address.is_remote else ""
                text = published_text(process.name, one.port, one.host_port)
                print_note(f"maxwell: {text}{where}")
    for text in dict.fromkeys(text for process in processes for text in process.fleet_warnings):
        print_warning(text)
    for text in fleet_wide(
        (process.name, [text for text in process.warnings if text not in process.fleet_warnings])
        for process in processes
    ):
        print_warning(text)
    return {process.name: process.warnings for process in processes}


def ending_lines(node: SyncNode, process: Process, settings: Settings) -> list[str]:
    """Returns an exited job's or batch's outcome, bill and comparison, without its warnings."""
    lines = bill_lines(node, process, settings.verbose)
    return lines + summary_lines(shown_comparison(node.process(process.name), process))


def shown_comparison(batch: ProcessReader, status: Process) -> Comparison | None:
    """Compares a batch that has variants, repetitions or grades. Warns if the node cannot."""
    if not (status.batch and (status.batch.vary or status.batch.is_graded)):
        return None
    try:
        return batch.compare()
    except MaxwellError as error:
        print_warning(f"failed to compare the batch's scores: {error.message}")
        return None


def summary_lines(comparison: Comparison | None) -> list[str]:
    """Formats the leading groups of a comparison, if there is one."""
    if comparison is None:
        return []
    from maxwell.batch.comparison.text_format import SUMMARY_GROUPS_MAX, comparison_lines

    return comparison_lines(comparison, SUMMARY_GROUPS_MAX)


def print_bill(
    node: SyncNode,
    process: Process,
    settings: Settings,
    announced: Collection[str],
    live: Collection[tuple[str, str]] = (),
) -> None:
    """Prints the bill of an exited process, and its warnings.

    `announced` has the warnings printed at submission, which are repeated only for a single job,
    because its output may have buried them. Those in `live`, printed as it ran, are not repeated.
    """
    if not settings.quiet:
        for line in ending_lines(node, process, settings):
            print_note(f"maxwell: {line}")
    for text in process.warnings:
        if (process.name, text) in live or (process.batch and text in announced):
            continue
        if text not in process.fleet_warnings:
            print_warning(f"{process.name}: {text}")
        elif text not in announced:
            print_warning(text)
