"""`maxwell pause`: stops jobs and batches from running until they are resumed."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from maxwell.cli.daemon_connection import (
    batch_run_option,
    connect,
    for_each,
    json_option,
    names_argument,
    node_option,
    print_names,
    reading_run,
)
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.console import print_note
from maxwell.errors import NodeError

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.batch.runs.readers import ProcessReader
    from maxwell.records.api.models import Process


@click.command()
@names_argument
@json_option
@batch_run_option
@node_option
@common_options
@click.pass_obj
def command(
    settings: Settings, *, names: tuple[str, ...], json: bool, run: Path | None, node: str | None
) -> int:
    """Pause jobs or batches until `maxwell resume`.

    A VM is written to disk and releases its memory. A command or module is frozen in memory. A
    pending job does not start. Returns once the jobs are paused.

    A paused job still pays rent, and ends when it can no longer pay. Its --timeout keeps running,
    unless it is a command of a batch.

    A batch starts no more tasks, and ends once the running ones have finished.
    """
    with connect(node) if run is None else reading_run(run, node) as client:
        paused, code = for_each(names, lambda name: _pause(client.process(name)))
    print_names(paused, json=json)
    for status in paused:
        if status.batch and status.outcome is None and not settings.quiet:
            print_note(f"maxwell: {status.name} ends once its running tasks have finished")
    return code


def _pause(process: ProcessReader) -> Process:
    from maxwell.client.sync import SyncProcess

    if isinstance(process, SyncProcess):
        return process.pause()
    status = process.info()  # Nothing runs in a saved run.
    if status.batch and status.paused_by_user:
        return status
    name = process.name
    raise NodeError(
        f"batch {name!r} has finished" if status.batch else f"process {name!r} has exited",
        code="MX2002",
        hint=f"run `maxwell why {name}` for details",
    )
