"""`maxwell mint`: compares the credits a node issued with its power cap."""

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
    """Show what a node gave out against its power cap, over all its lives.

    One credit is the right to draw one microjoule. What the operator allows besides the cap, as
    the opening funds and a budget, has a line of its own.
    """
    with connect(node) as client:
        supply = client.supply()
    if json:
        print_json(supply)
        return 0
    from maxwell.observe.credit_supply_format import supply_lines

    sys.stdout.writelines(f"{line}\n" for line in supply_lines(supply))
    return 0
