"""`maxwell explain`: describes error codes."""

from __future__ import annotations

import click

from maxwell.cli.options.output_flags import common_options
from maxwell.cli.ui.console import labelled_grid, print_data
from maxwell.error_catalog import EXPLANATIONS
from maxwell.errors import explain


@click.command()
@click.argument("code", required=False)
@click.option("--json", is_flag=True, help="Print as JSON.")
@common_options
def command(*, code: str | None, json: bool) -> int:
    """Explain an error code, such as MX1202, or list all codes."""
    shown = EXPLANATIONS if code is None else {code.strip().upper(): explain(code)}
    if json:
        import msgspec

        click.echo(msgspec.json.encode(shown))
        return 0
    table = labelled_grid()
    table.add_column()
    for key, text in shown.items():
        table.add_row(key, text if code is not None else f"{text.split('. ')[0].rstrip('.')}.")
    print_data(table)
    return 0
