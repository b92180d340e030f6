"""`maxwell events`: streams a node's events."""

from __future__ import annotations

import sys
from datetime import datetime

import click

from maxwell.cli.daemon_connection import connect, node_option
from maxwell.cli.options.output_flags import common_options
from maxwell.cli.ui.console import printable
from maxwell.util.signal_wakeup import wake_on_signals


@click.command()
@click.option("--json", is_flag=True, help="Print one JSON object per line.")
@click.option("--samples", is_flag=True, help="Also print metrics every second. Requires --json.")
@node_option
@common_options
def command(*, json: bool, samples: bool, node: str | None) -> int:
    """Stream a node's process events until interrupted."""
    import msgspec

    from maxwell.batch.views.summary import exit_status_text
    from maxwell.records.api.models import Change

    if samples and not json:
        raise click.UsageError(
            "--samples requires --json; use `maxwell top` to view metrics as a table"
        )
    with wake_on_signals(), connect(node) as client:
        for event in client.events(samples=samples, pauses=True):
            if json:
                line = msgspec.json.encode(event).decode()
            elif isinstance(event, Change):
                process = event.process
                is_end = event.change == "ended"
                what = exit_status_text(process) if is_end else f"{process.name} {event.change}"
                line = f"{datetime.now().astimezone():%H:%M:%S}  {printable(what)}"
            else:
                continue
            sys.stdout.write(f"{line}\n")
            sys.stdout.flush()
    return 0
