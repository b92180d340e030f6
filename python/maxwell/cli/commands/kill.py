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
@click.option("--reason", metavar="TEXT", help="Exit reason to record, shown by `maxwell why`.")
@json_option
@node_option
@common_options
def command(*, names: tuple[str, ...], reason: str | None, json: bool, node: str | None) -> int:
    """Kill processes and refund their remaining balances.

    The name of a batch kills its running jobs and cancels the queued ones. A VM copies its files
    back before it ends; a second kill interrupts that and keeps its disk for `maxwell recover`.
    """
    with connect(node) as client:
        killed, code = for_each(names, lambda name: client.process(name).kill(reason))
    print_names(killed, json=json)
    return code
