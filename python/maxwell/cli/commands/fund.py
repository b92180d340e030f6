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
from maxwell.cli.ui.console import print_warning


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
    if process.paused and process.balance_credits <= process.pause_reserve_credits:
        from maxwell.units import format_energy

        shortfall = format_energy(process.pause_reserve_credits - process.balance_credits)
        print_warning(
            f"{name} remains paused: it needs more than {shortfall} to exceed its pause reserve "
            f"of {format_energy(process.pause_reserve_credits)}"
        )
    return 0
