"""`maxwell kill`: terminates processes on a node."""

from __future__ import annotations

import click

from maxwell.cli.daemon_connection import (
    connect,
    for_each,
    json_option,
    names_argument,
    node_option,
    print_names,
)
from maxwell.cli.options.output_flags import common_options


@click.command()
@names_argument
@click.option("--reason", metavar="TEXT", help="What `maxwell why` will say.")
@json_option
@node_option
@common_options
def command(*, names: tuple[str, ...], reason: str | None, json: bool, node: str | None) -> int:
    """End processes of a node; what is left in their purses goes back to their accounts."""
    with connect(node) as client:
        ended, code = for_each(names, lambda name: client.process(name).kill(reason))
    print_names(ended, json=json)
    return code
