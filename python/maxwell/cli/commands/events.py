"""`maxwell events`: streams a node's events."""

from __future__ import annotations

import sys
from datetime import datetime
from typing import TYPE_CHECKING

import click

from maxwell.cli.daemon_connection import connect, node_option
from maxwell.cli.options.output_flags import common_options
from maxwell.cli.ui.console import printable
from maxwell.errors import MaxwellError
from maxwell.util.signal_wakeup import wake_on_signals

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.client.sync import SyncNode
    from maxwell.records.api import models as api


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
        for event in _events(client, samples=samples):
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


def _events(client: SyncNode, *, samples: bool) -> Iterator[api.Change | api.Sample]:
    try:
        yield from client.events(samples=samples, pauses=True)
    except MaxwellError as error:
        if error.code != "MX1001":  # An older node rejects the parameter.
            raise
        yield from client.events(samples=samples)
