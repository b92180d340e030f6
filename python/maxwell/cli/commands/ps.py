"""`maxwell ps`: lists a node's processes."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import click

from maxwell.cli.cluster_status import warn_if_incomplete
from maxwell.cli.daemon_connection import (
    complete_node_process,
    connect,
    for_each,
    json_option,
    node_option,
)
from maxwell.cli.options.output_flags import common_options
from maxwell.cli.ui.console import print_json, print_lines, print_warning, terminal_width

if TYPE_CHECKING:
    from maxwell.cli.options.output_flags import Settings


@click.command()
@click.argument("names", metavar="[NAME]...", nargs=-1, shell_complete=complete_node_process)
@click.option("-a", "--all", "ended", is_flag=True, help="Include exited processes.")
@json_option
@node_option
@common_options
@click.pass_obj
def command(
    settings: Settings, *, names: tuple[str, ...], ended: bool, json: bool, node: str | None
) -> int:
    """List a node's jobs and batches with their state, energy use and balance.

    With names, lists only those processes or batches, even if they have exited.

    With --quiet, prints only names. For example, `maxwell kill $(maxwell ps -q)` kills all
    processes.
    """
    with connect(node) as client:
        if names:
            unique = tuple(dict.fromkeys(names))
            processes, code = for_each(unique, lambda name: client.process(name).info())
        else:
            processes, code = client.processes(ended=ended), 0
        warn_if_incomplete(client)
    if json:
        from maxwell.records.api.sandbox_label import without_token

        print_json([without_token(process) for process in processes])
    elif settings.quiet:
        from maxwell.config.batches import split_member_name

        # Killing a batch kills its jobs, so listing both would make `kill` fail on the jobs.
        counts = {p.name: p.batch.count for p in processes if p.batch and not (ended or names)}
        for process in processes:
            batch, index = split_member_name(process.name)
            if not 0 < index <= counts.get(batch, 0):
                sys.stdout.write(f"{process.name}\n")
    elif processes or not names:
        from maxwell.batch.views.summary import process_lines
        from maxwell.views.status_text import wait_notices

        print_lines(process_lines(processes, terminal_width(sys.stdout)))
        sys.stdout.flush()
        for notice in wait_notices(processes).values():
            print_warning(notice)
    return code
