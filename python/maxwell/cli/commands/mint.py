"""`maxwell account supply`, or `maxwell mint`: compares issued credits with the power cap."""

from __future__ import annotations

import sys

import click

from maxwell.cli.daemon_connection import connect, json_option, node_option, print_json
from maxwell.cli.options.output_flags import common_options


@click.command()
@json_option
@node_option
@common_options
def command(*, json: bool, node: str | None) -> int:
    """Compare the credits a node issued with its power cap.

    Totals include earlier runs of the daemon. One credit pays for one microjoule. Credits issued
    outside the cap, such as initial funds or a budget, are listed separately.
    """
    with connect(node) as client:
        supply = client.supply()
    if json:
        print_json(supply)
        return 0
    from maxwell.views.credit_supply_format import supply_lines

    sys.stdout.writelines(f"{line}\n" for line in supply_lines(supply))
    return 0
