"""`maxwell report`: shows daily usage per account, or the tasks of a batch."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlencode

import click
from click.core import ParameterSource

from maxwell.cli.daemon_connection import (
    batch_name,
    complete_node_process,
    connect,
    json_option,
    node_option,
    reading_run,
)
from maxwell.cli.options.dates import parse_days
from maxwell.cli.options.help_layout import Command
from maxwell.cli.options.output_flags import common_options
from maxwell.cli.ui.console import (
    print_json,
    print_lines,
    print_note,
    printable,
    terminal_width,
    write_csv,
)
from maxwell.errors import ConfigError, NodeError
from maxwell.records.run_directory import check_outside_runs

if TYPE_CHECKING:
    from collections.abc import Sequence
    from datetime import date

    from maxwell.batch.runs.readers import ProcessReader
    from maxwell.records.api.daily_usage import AccountDay
    from maxwell.records.comparison import Comparison


@click.command(cls=Command)
@click.argument("batch", required=False, shell_complete=complete_node_process)
@click.option(
    "--since",
    default="30d",
    metavar="DAY",
    help="First day to include, such as 2026-11-02, 2026-11, monday or 7d.",
)
@click.option("--until", default="today", metavar="DAY", help="Last day to include.")
@click.option(
    "--by",
    multiple=True,
    metavar="COLUMN",
    help="Compare a batch's tasks by this column or varied name. Repeat it for combinations.",
)
@click.option("--csv", is_flag=True, help="Print as CSV, with exact values.")
@click.option(
    "--html",
    type=click.Path(path_type=Path, dir_okay=False),
    metavar="FILE",
    help="Write a batch's comparison, answers and transcripts as one self-contained page.",
)
@click.option(
    "--share",
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Write a copy of a run or a batch that others can read and audit, without its secrets.",
)
@click.option(
    "--with-judge",
    is_flag=True,
    help="With --html or --share, include judge-only columns, and the judge's output and calls.",
)
@click.option(
    "--local",
    is_flag=True,
    help="In a cluster, show only this node, including the jobs that it ran for other nodes.",
)
@json_option
@click.option(
    "--run",
    "runs",
    multiple=True,
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Run directory of `maxwell run --tasks`, instead of a node. Repeat it to compare runs.",
)
@node_option
@common_options
def command(
    *,
    batch: str | None,
    since: str,
    until: str,
    by: tuple[str, ...],
    csv: bool,
    html: Path | None,
    share: Path | None,
    with_judge: bool,
    local: bool,
    json: bool,
    runs: tuple[Path, ...],
    node: str | None,
) -> int:
    """Show or compare a batch's results, or show daily usage.

    With BATCH or --run, prints one row per task: its input columns, outcome, cause, attempts,
    tokens, cost, energy and verified bits. Usage includes restarts and retries. With --by, prints
    one row per value: its share solved, cost per solved task and difference from the best.
    With several --run, compares each with the first, and lists the tasks that it fixed and broke.

    Otherwise, shows energy, cost, results and model calls. In a cluster, covers all nodes and lists
    each job under the account or grant that paid for it. Dates are in UTC. If the node is stopped,
    reads its state database directly. For a single run, see `report.json` in the run directory or
    use `maxwell why`.

    \b
    Examples:
      maxwell report --since 2026-11 --until 2026-11 --csv > november.csv
      maxwell report eval --csv > results.csv
      maxwell report eval --by model
      maxwell report --run runs/eval-1 --html eval.html
      maxwell report --run runs/eval-1 --run runs/eval-2
    """  # noqa: D301 - click's no-rewrap marker needs a non-raw string
    if csv and json:
        raise click.UsageError("--csv and --json are mutually exclusive")
    if html is not None and (csv or json):
        raise click.UsageError("--html cannot be used with --csv or --json")
    if (target := html or share) is not None:
        check_outside_runs(target)
    elif with_judge:
        raise click.UsageError("--with-judge requires --html or --share")
    if runs and batch and "/" in batch:  # No batch has such a name.
        raise click.UsageError(f"to compare runs, give each its own option: --run {batch}")
    if len(runs) > 1:
        _reject(("batch", "since", "until", "share", "local", "node"), "a second --run")
        _compare_runs(runs, html, by, csv=csv, json=json, with_judge=with_judge)
        return 0
    run = runs[0] if runs else None
    if share is not None:
        from maxwell.cli.shared_copy import write_shared_copy

        _reject(("since", "until", "by", "csv", "html", "local", "json"), "--share")
        write_shared_copy(run, node, batch, share, with_judge=with_judge)
        return 0
    if run is not None:
        batch = batch or batch_name(run, node)
    if batch is not None:
        source = click.get_current_context().get_parameter_source
        for option in ("since", "until", "local"):
            if source(option) is not ParameterSource.DEFAULT:
                raise click.UsageError(f"--{option} does not apply to a batch")
        with connect(node) if run is None else reading_run(run, node) as client:
            if html is not None:
                from maxwell.cli.report_page import write_page

                write_page(client.process(batch), html, run=run, by=by, with_judge=with_judge)
            elif by:
                _print_comparison(client.process(batch).compare(*by), csv=csv, json=json)
            else:
                _print_tasks(client.process(batch), csv=csv, json=json)
        return 0
    if by or html is not None:
        raise click.UsageError(f"{'--by' if by else '--html'} requires BATCH or --run")
    first, last = parse_days(since, what="--since")[0], parse_days(until, what="--until")[1]
    if first > last:
        raise ConfigError(
            f"--since {first} is after --until {last}", code="MX1006", hint="swap the two dates"
        )
    days = _days(node, first, last, local=local)
    if json:
        print_json(days)
    elif csv:
        from maxwell.views.daily_usage_report import csv_text

        sys.stdout.write(csv_text(days))
    elif days:
        from maxwell.views.daily_usage_report import usage_lines

        print_lines(usage_lines(days, terminal_width(sys.stdout)))
    else:
        sys.stderr.write(f"maxwell: no usage recorded from {first} to {last}\n")
    return 0


def _reject(parameters: Sequence[str], given: str) -> None:
    for name in parameters:
        if click.get_current_context().get_parameter_source(name) is not ParameterSource.DEFAULT:
            other = "BATCH" if name == "batch" else f"--{name}"
            raise click.UsageError(f"{given} and {other} cannot be used together")


def _print_comparison(comparison: Comparison, *, csv: bool, json: bool) -> None:
    from maxwell.batch.comparison.csv_format import comparison_csv
    from maxwell.batch.comparison.text_format import comparison_lines
    from maxwell.cli.ui.advised_commands import with_node

    if json:
        print_json(comparison)
    elif csv:
        write_csv(comparison_csv(comparison))
        _print_pick(comparison)
    else:
        lines = map(with_node, comparison_lines(comparison))
        print_lines(map(printable, lines))


def _print_tasks(batch: ProcessReader, *, csv: bool, json: bool) -> None:
    from itertools import chain

    from maxwell.batch.runs.exported_tasks import all_tasks, batch_status, exported_tasks
    from maxwell.batch.views.advice import row_noun
    from maxwell.batch.views.scores import score_text
    from maxwell.batch.views.task_table import TaskTable
    from maxwell.cli.ui.process_notices import shown_comparison, summary_lines
    from maxwell.units import format_count
    from maxwell.views.output_text import CELL_LENGTH_MAX

    status, progress = batch_status(batch)
    length_max = CELL_LENGTH_MAX if csv else None
    tasks = exported_tasks(batch, length_max) if csv or json else batch.tasks()
    tasks = all_tasks(tasks, batch.name, progress.count)
    tasks = chain([next(tasks)], tasks)  # Fetch now, so that an error comes before any header.
    table = TaskTable.of(progress)
    write = sys.stdout.buffer.write
    if csv:
        write_csv(table.csv_header())
        for task in tasks:
            write_csv(table.csv_rows([task]))
    elif json:
        for place, task in enumerate(tasks):
            write((b",\n" if place else b"[\n") + table.json_row(task))
        write(b"\n]\n")
    else:
        listed = filter(progress.is_listed, tasks)
        print_lines(map(printable, table.text_lines(listed)))
        sys.stdout.flush()
        if progress.outside_pilot:
            rows = format_count(progress.outside_pilot, row_noun(progress))
            print_note(
                f"maxwell: not listed: {rows} that the pilot left out; --csv and --json have them"
            )
        print_note(f"maxwell: {score_text(progress)}")
        for line in summary_lines(shown_comparison(batch, status)):
            print_note(f"maxwell: {line}")
    if progress.pick is not None and (csv or json):
        _print_pick(shown_comparison(batch, status))


def _print_pick(comparison: Comparison | None) -> None:
    """Prints what `--pick` concluded to stderr, because stdout holds only the CSV or JSON."""
    if comparison is not None and comparison.pick is not None:
        sys.stdout.flush()
        for line in comparison.pick.statements:
            print_note(f"maxwell: {line}")


def _compare_runs(
    paths: Sequence[Path],
    html: Path | None,
    by: Sequence[str],
    *,
    csv: bool,
    json: bool,
    with_judge: bool,
) -> None:
    from maxwell.batch.comparison.builder import RunComparisonBuilder
    from maxwell.batch.comparison.matching import Matches
    from maxwell.batch.comparison.opening import compared_runs
    from maxwell.cli.ui.run_notices import RunNotices

    with compared_runs(paths, RunNotices()) as runs:
        if html is not None:
            from maxwell.cli.report_page import write_comparison_page

            write_comparison_page(html, runs, by=by, with_judge=with_judge)
            return
        comparison = RunComparisonBuilder(runs, Matches(runs), by).run_comparison()
    _print_comparison(comparison, csv=csv, json=json)
    if csv:
        for note in comparison.notes:
            print_note(f"maxwell: {printable(note)}")


def _days(node: str | None, since: date, until: date, *, local: bool) -> list[AccountDay]:
    """Fetches usage from the daemon, or from its database if it is stopped."""
    from maxwell.client.requests import decoder_of
    from maxwell.records.api.daily_usage import AccountDay, read_daily_usage
    from maxwell.records.api.missing_nodes import MISSING_NODES_HEADER
    from maxwell.records.api.models import API
    from maxwell.records.api.state_dir import DATABASE_FILE

    query = urlencode({"since": since.isoformat(), "until": until.isoformat()})
    if local:
        query += "&local=1"
    with connect(node) as client:
        try:
            with client.opened("GET", f"{API}/usage?{query}") as response:
                if missing := response.getheader(MISSING_NODES_HEADER):
                    sys.stderr.write(
                        "maxwell: warning: the report omits the accounts of nodes that did not "
                        f"respond: {missing}\n"
                    )
                return decoder_of(list[AccountDay]).decode(response.read())
        except NodeError as error:
            database = Path(client.address.socket).parent / DATABASE_FILE
            if error.code != "MX2001" or not client.address.socket or not database.exists():
                raise
    return read_daily_usage(database, since, until)
