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
    help="Instead of a price: it bids urgency × purse / horizon.",
)
@json_option
@node_option
@common_options
def command(
    *, name: str, price: float | None, urgency: float | None, json: bool, node: str | None
) -> int:
    """Change what a process bids for a slice, such as 1.5 credits a microjoule."""
    if (price is None) == (urgency is None):
        raise click.UsageError("say a PRICE such as 1.5, or an --urgency")
    with connect(node) as client:
        process = rebid(client.process(name), price, urgency)
    print_process(process, json=json)
    return 0
