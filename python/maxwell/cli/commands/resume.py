"""`maxwell resume`: lets paused jobs continue."""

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
@json_option
@node_option
@common_options
def command(*, names: tuple[str, ...], json: bool, node: str | None) -> int:
    """Resume jobs that `maxwell pause` has paused.

    Returns once the jobs can run. A job that is out of credits or at a limit needs `maxwell fund`.
    """
    with connect(node) as client:
        resumed, code = for_each(names, lambda name: client.process(name).resume())
    print_names(resumed, json=json)
    return code
