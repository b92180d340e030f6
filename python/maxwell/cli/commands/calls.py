"""`maxwell calls`: lists a process's model calls."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import click

from maxwell.cli.commands.why import (
    chosen_run,
    complete_process,
    only_name,
    process_of_node,
    run_option,
)
from maxwell.cli.daemon_connection import node_option
from maxwell.cli.options.help_layout import Command
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.console import print_note, print_warning, printable, write_csv
from maxwell.errors import ConfigError
from maxwell.records.bill_groups import BillGroup, split_bill
from maxwell.records.call_list import ModelCall
from maxwell.records.model_bill import ModelBill, total
from maxwell.records.run_directory import RunDirectory
from maxwell.records.segments import find_records
from maxwell.util.inert_json import inert_json
from maxwell.util.signal_wakeup import wake_on_signals
from maxwell.views.call_table import STREAM_WIDTHS, CallTable, group_lines

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from maxwell.batch.runs.readers import ProcessReader


@click.command(cls=Command)
@click.argument("process", required=False, shell_complete=complete_process)
@click.option(
    "-f",
    "--follow",
    is_flag=True,
    help="Print calls as they end, across restarts, until the job exits. Requires a node.",
)
@click.option(
    "--by",
    metavar="KEY",
    help="Split the bill by `model`, `conversation` or a label, such as `user` or "
    "`metadata.sample`.",
)
@click.option(
    "--transcript",
    is_flag=True,
    help="Print the turns and tool calls in the job's transcript. With --json, print each "
    "request and reply in the provider's format.",
)
@click.option("--json", is_flag=True, help="Print one JSON object per call or group.")
@click.option("--csv", is_flag=True, help="Print as CSV, with exact values.")
@run_option
@node_option
@common_options
@click.pass_obj
def command(
    settings: Settings,
    *,
    process: str | None,
    follow: bool,
    by: str | None,
    transcript: bool,
    json: bool,
    csv: bool,
    run: Path | None,
    node: str | None,
) -> int:
    """List the model calls of a job or batch, with their cost.

    Shows each call's start time, model, the tools that its response called, its input and output
    tokens, its cost, how long it waited for funds or a rate limit (delay), its duration, and the
    information that its request added to the conversation (novelty). The notes include any changes
    that Maxwell made to the request. Calls are listed in the order in which they ended. Prompts,
    replies and tool arguments are stored only for a batch, or for a job with --transcripts.

    For a batch, lists the calls of each task in turn, with its job's name, across retries.

    A node retains at least the last 8,000 or so calls of each of a job's last 17 attempts, or fewer
    with long labels or changed requests. `--by` shows the rest of the bill as `(unlisted)`.

    With --run, PROCESS defaults to the run's only batch or job.
    """
    if process is None:
        process = only_name(run)
    if csv and json:
        raise click.UsageError("--csv and --json are mutually exclusive")
    if follow and (csv or by):
        raise click.UsageError("--follow cannot be used with --by or --csv")
    if transcript:
        if follow or csv or by:
            raise click.UsageError("--transcript cannot be used with --follow, --by or --csv")
        from maxwell.cli.transcript_output import print_transcript

        print_transcript(process, run, node, settings, as_json=json)
        return 0
    if follow:
        click.get_current_context().with_resource(wake_on_signals())
    if (job := process_of_node(process, run, node, settings)) is not None:
        bill = total(job.info().models) if by else None
        calls = job.calls(follow=follow, on_gap=print_warning)
    elif follow:
        raise click.UsageError("--follow requires a process on a node; a run has events.jsonl")
    else:
        calls, bill = _saved_calls(process, run, settings, with_bill=bool(by))
    groups = split_bill(calls, by, bill) if by else []
    if groups and groups[0].kind == "none":
        print_warning(f"no call has {by!r}; without --by, each call's labels are listed")
    if bill is not None and bill.uncounted:
        print_warning("requests to other endpoints are not counted; they are listed without --by")
    items = groups if by else calls
    if json:
        _print((inert_json(item).decode() for item in items), flush=follow)
    elif csv:
        from maxwell.views.process_csv import struct_csv

        for row in struct_csv(BillGroup if by else ModelCall, items):
            write_csv(row)
    elif by:
        _print(map(printable, group_lines(by, groups)), flush=False)
    elif not _print_calls(calls, job, follow=follow) and not settings.quiet:
        print_note(f"no model calls are recorded for {process}")
    return 0


def _print_calls(calls: Iterable[ModelCall], job: ProcessReader | None, *, follow: bool) -> bool:
    """Prints the table of calls; returns False if there was nothing to print."""
    has_jobs = job is not None and bool(job.info().batch)
    if follow:
        table = CallTable(STREAM_WIDTHS, has_jobs=has_jobs, has_conversations=True)
        _print([table.line(table.titles)], flush=True)
        _print((table.line(table.cells(call)) for call in calls), flush=True)
    elif calls := list(calls):
        has_several = any(call.conversation > 1 or call.conversation_name for call in calls)
        table = CallTable(has_jobs=has_jobs, has_conversations=has_several)
        rows = [table.cells(call) for call in calls]
        table.fit(rows)
        _print((printable(table.line(row)) for row in [table.titles, *rows]), flush=False)
    return bool(calls)


def _print(lines: Iterable[str], *, flush: bool) -> None:
    for line in lines:
        sys.stdout.write(f"{line}\n")
        if flush:
            sys.stdout.flush()


def _saved_calls(
    name: str, run: Path | None, settings: Settings, *, with_bill: bool
) -> tuple[Iterator[ModelCall], ModelBill | None]:
    from maxwell.views.model_call_format import job_models
    from maxwell.views.paid_replies import node_event_logs
    from maxwell.views.report import Report
    from maxwell.views.saved_calls import read_calls

    bill = None
    records = None if run is None or RunDirectory(run).race.is_file() else find_records(run)
    if records is not None:
        logs = [path for path in node_event_logs(records) if path.is_file()]
        return read_calls(logs, name, is_node=True), bill
    run_dir = chosen_run(run, settings)
    if run_dir.race.is_file():
        raise ConfigError(
            f"{run_dir.path} holds a race, whose results do not include model calls",
            hint=f"if the race ran on a node, use `maxwell calls {name} --node NODE`",
        )
    if with_bill and run_dir.report.is_file():
        bill = total(job_models(Report.load(run_dir.path).process(name)))
    return read_calls([run_dir.events], name), bill
