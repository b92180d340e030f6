"""`maxwell pause`: stops jobs from running until they are resumed."""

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
    """Pause jobs until `maxwell resume`.

    A VM is written to disk and releases its memory. A command or module is frozen in memory. A
    pending job does not start. Returns once the jobs are paused.

    A paused job still pays rent, and ends when it can no longer pay or reaches its --timeout.
    """
    with connect(node) as client:
        paused, code = for_each(names, lambda name: client.process(name).pause())
    print_names(paused, json=json)
    return code
