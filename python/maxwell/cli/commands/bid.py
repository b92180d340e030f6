"""`maxwell bid`: changes a running process's bid."""

from __future__ import annotations

import click

from maxwell.cli.daemon_connection import (
    connect,
    json_option,
    name_argument,
    node_option,
    print_process,
    rebid,
)
from maxwell.cli.options.output_flags import common_options


@click.command()
@name_argument
@click.argument("price", type=float, required=False)
@click.option(
    "--urgency",
    type=click.FloatRange(0, 1),
    metavar="0..1",
    help="Bid automatically instead of at a fixed price: urgency × balance / horizon.",
)
@json_option
@node_option
@common_options
def command(
    *, name: str, price: float | None, urgency: float | None, json: bool, node: str | None
) -> int:
    """Change a job's bid for CPU time and model calls.

    PRICE is in credits per microjoule, such as 1.5.
    """
    if (price is None) == (urgency is None):
        raise click.UsageError("expected either a PRICE, such as 1.5, or --urgency")
    with connect(node) as client:
        process = rebid(client.process(name), price, urgency)
    print_process(process, json=json)
    return 0
