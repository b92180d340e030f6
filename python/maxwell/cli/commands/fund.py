"""`maxwell fund`: adds energy credits to a process's balance."""

from __future__ import annotations

import click

from maxwell.cli.daemon_connection import (
    connect,
    json_option,
    name_argument,
    node_option,
    print_process,
)
from maxwell.cli.options.output_flags import common_options


@click.command()
@name_argument
@click.argument("energy")
@json_option
@node_option
@common_options
def command(*, name: str, energy: str, json: bool, node: str | None) -> int:
    """Add energy to a process's balance.

    Transfers ENERGY, such as 2J, from the account that pays for the process. A paused process
    resumes once its balance exceeds its pause reserve.
    """
    with connect(node) as client:
        process = client.process(name).fund(energy)
    print_process(process, json=json)
    return 0
