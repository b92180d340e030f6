"""`maxwell audit`: verifies the signed records of a run or node."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from maxwell.batch.runs.directories import RUNS_DIRECTORY
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.console import labelled_grid, print_data, print_error, print_json, printable
from maxwell.errors import ConfigError
from maxwell.records.run_directory import latest_run_directory

if TYPE_CHECKING:
    from maxwell.market.audit.result import Audit
    from maxwell.market.receipts.checkpoint import Checkpoint

EXIT_VIOLATION: Final = 1
SCHEMA: Final = "maxwell.audit/1"
_UNCHECKED_NAMES_MAX: Final = 20


@click.command()
@click.argument("directory", type=click.Path(path_type=Path), required=False, metavar="[DIR]")
@click.option("--key", metavar="KEY", help="Expected public key, as printed by `maxwell key`.")
@click.option(
    "--tasks",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Verify that a batch has the tasks of this list.",
)
@click.option(
    "--since",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Verify that a node's records up to this checkpoint have not been rewritten.",
)
@click.option(
    "--checkpoint",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Write a checkpoint of a node's records if the audit passes.",
)
@click.option("--json", is_flag=True, help="Print the audit result as JSON.")
@common_options
@click.pass_obj
def command(
    settings: Settings,
    *,
    directory: Path | None,
    key: str | None,
    tasks: Path | None,
    since: Path | None,
    checkpoint: Path | None,
    json: bool,
) -> int:
    """Verify the signed records of a run or a node.

    Checks signatures, hash chains, totals, credit conservation, the report and the event log, using
    only the files in DIR. DIR defaults to the newest run in ./runs. A node can be audited while it
    is running.

    For a batch, also checks its results, answers and transcripts, and prints the score that it
    recomputes from the signed attempts.

    If a check fails, prints the first violation and exits with code 1. Without --key, the audit
    trusts the public key stored in DIR.
    """
    from maxwell.audit.run import audit_folder
    from maxwell.market.receipts.key import read_public_key

    public_key = None if key is None else read_public_key(key)
    path = latest_run_directory(RUNS_DIRECTORY).path if directory is None else directory
    earlier = None if since is None else _read(since)
    audit = audit_folder(path, key=public_key, since=earlier, tasks=tasks)
    if checkpoint is not None and audit.holds:
        _write(checkpoint, audit)
    if json:
        import msgspec

        print_json({"schema": SCHEMA, "ok": audit.holds, **msgspec.structs.asdict(audit)})
    else:
        _show(audit, settings)
    return 0 if audit.holds else EXIT_VIOLATION


def _read(path: Path) -> Checkpoint:
    from maxwell.market.receipts.checkpoint import read_checkpoint

    try:
        return read_checkpoint(path.read_text("utf-8", "replace"))
    except OSError as error:
        raise ConfigError(f"failed to read {path}: {error.strerror}", code="MX1002") from error


def _write(path: Path, audit: Audit) -> None:
    from maxwell.util.user_file_io import write_file

    if audit.checkpoint is None:
        raise ConfigError(
            f"--checkpoint requires a node's state directory, but {audit.folder} is a run "
            "directory",
            code="MX1002",
        )
    try:
        write_file(path, f"{audit.checkpoint}\n".encode())
    except OSError as error:
        raise ConfigError(f"failed to write {path}: {error.strerror}", code="MX1000") from error


def _show(audit: Audit, settings: Settings) -> None:
    if not settings.quiet:
        _show_checks(audit)
        _show_findings(audit)
        if audit.holds:
            from maxwell.views.audit_conclusion import conclusion

            print_data("")
            print_data(conclusion(audit))
    if audit.violation is not None:
        print_error(
            f"audit of {audit.folder} failed: {audit.violation.message}",
            f"run `maxwell explain {audit.violation.code}` for possible causes",
            code=audit.violation.code,
        )


def _show_checks(audit: Audit) -> None:
    from rich.text import Text

    table = labelled_grid()
    table.add_column(no_wrap=True)
    table.add_column(overflow="fold")
    for check in audit.checks:
        # The JSON output calls this check `books`.
        label = "ledger" if check.name == "books" else check.name
        table.add_row(label, Text("ok", "green"), Text(printable(check.detail)))
    for warning in audit.warnings:
        table.add_row("limits", Text("exceeded", "yellow"), Text(printable(warning)))
    if audit.violation is not None:  # The error goes to stderr, which the reader may not have.
        table.add_row("audit", Text("failed", "red"), Text(printable(audit.violation.message)))
    print_data(table)


def _show_findings(audit: Audit) -> None:
    """Prints a batch's score, and what the audit does not show."""
    from rich.text import Text

    from maxwell.batch.views.signed_score_format import score_rows
    from maxwell.util.printable_text import escaped

    rows = list(score_rows(audit.score)) if audit.score else []
    if audit.unchecked:
        names = ", ".join(map(escaped, audit.unchecked[:_UNCHECKED_NAMES_MAX]))
        more = len(audit.unchecked) - _UNCHECKED_NAMES_MAX
        rows.append(("not checked", f"{names} and {more:,} more" if more > 0 else names))
    rows += [("note", note) for note in audit.notes]
    if not rows:
        return
    table = labelled_grid()
    table.add_column(overflow="fold")
    table.add_row()
    for label, text in rows:
        table.add_row(label, Text(text))
    print_data(table)
