"""`maxwell doctor`: reports host capabilities and problems."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from maxwell.cli import EXIT_INTERRUPTED
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.console import labelled_grid, print_data, print_note, printable

if TYPE_CHECKING:
    from maxwell.cli.doctor_checks import Check

EXIT_FAILED: Final = 125

STYLES: Final = {
    "ok": "green",
    "note": "cyan",
    "warning": "yellow",
    "failed": "bold red",
    "skipped": "dim",
    "incomplete": "bold red",
}


@click.command()
@click.option(
    "--hardware",
    is_flag=True,
    help="Test RAPL, temperature sensors, GPUs and KVM under a few minutes of load, and save a "
    "report and traces.",
)
@click.option(
    "--out",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="New or empty directory for --hardware.  [default: maxwell-hardware-N]",
)
@click.option(
    "--replay",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Judge the traces that --hardware saved, without running any load.",
)
@click.option("--json", is_flag=True, help="Print as JSON.")
@common_options
@click.pass_obj
def command(
    settings: Settings, *, hardware: bool, out: Path | None, replay: Path | None, json: bool
) -> int:
    """Check this machine's cores, sensors, GPUs, clock, limits and energy model.

    Also runs a Linux command and a sample module. Does not change any settings. Exits with code
    125 if a check fails, or if a requirement for running workloads is missing.
    """
    from maxwell.cli.doctor_checks import encode_report, run_checks

    def progress(text: str) -> None:
        if settings.progress and not settings.quiet:
            print_note(f"maxwell: {text}")

    if out and (replay or not hardware):
        raise click.UsageError("--out requires --hardware, and cannot be used with --replay")
    is_finished = True
    if hardware or replay:
        from maxwell.cli.doctor_hardware import report

        directory = replay or report.create_directory(out)
        if not replay:
            is_finished = report.record(directory, progress)
            if not settings.quiet:
                print_note(f"maxwell: saved the report and traces in {directory}")
        checks = report.replay(directory)
    else:
        checks = list(run_checks())
    if json:
        click.echo(encode_report(checks).decode(), nl=False)
    else:
        _print_table(checks)
    if not is_finished:
        return EXIT_INTERRUPTED
    return EXIT_FAILED if any(check.status in {"failed", "incomplete"} for check in checks) else 0


def _print_table(checks: list[Check]) -> None:
    from rich.text import Text

    table = labelled_grid()
    table.add_column(no_wrap=True)
    table.add_column()
    for check in checks:
        status = Text(check.status, STYLES[check.status])
        table.add_row(printable(check.name), status, printable(check.detail))
        if check.hint:
            table.add_row("", "", Text.assemble(("hint", "bold cyan"), f": {check.hint}"))
    print_data(table)
