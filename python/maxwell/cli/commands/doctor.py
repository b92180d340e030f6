"""`maxwell doctor`: reports host capabilities and problems."""

from __future__ import annotations

from typing import Final

import click

from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.console import print_data

EXIT_FAILED: Final = 125

STYLES: Final = {"ok": "green", "note": "cyan", "warning": "yellow", "failed": "bold red"}


@click.command()
@click.option("--json", is_flag=True, help="Print as JSON.")
@common_options
@click.pass_obj
def command(settings: Settings, *, json: bool) -> int:
    """Check this machine's cores, sensors, clock, limits and energy model.

    Also runs a Linux command and a sample module. Does not change any settings. Exits with code
    125 if either fails, or if a requirement for running workloads is missing.
    """
    from maxwell.cli.doctor_checks import run_checks

    del settings
    checks = list(run_checks())
    if json:
        import msgspec

        data = msgspec.json.encode({"schema": "maxwell.doctor/1", "checks": checks})
        click.echo(msgspec.json.format(data, indent=2).decode())
    else:
        from rich.table import Table
        from rich.text import Text

        table = Table.grid(padding=(0, 2, 0, 0))
        table.add_column(style="bold", no_wrap=True)
        table.add_column(no_wrap=True)
        table.add_column()
        for check in checks:
            table.add_row(check.name, Text(check.status, STYLES[check.status]), check.detail)
            if check.hint:
                table.add_row("", "", Text.assemble(("hint", "bold cyan"), f": {check.hint}"))
        print_data(table)
    return EXIT_FAILED if any(check.status == "failed" for check in checks) else 0
