"""Shared options and helpers for subcommands that connect to a daemon."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click
import msgspec

from maxwell.cli.ui.advised_commands import select_node
from maxwell.cli.ui.console import print_json
from maxwell.errors import MaxwellError

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

    from click.shell_completion import CompletionItem

    from maxwell.batch.runs.batch_run import BatchRun
    from maxwell.batch.runs.readers import NodeReader
    from maxwell.cli.options.output_flags import Settings
    from maxwell.client.sync import SyncNode, SyncProcess
    from maxwell.records.api.models import Process


node_option = click.option(
    "--node",
    metavar="NODE",
    help="State directory, socket or URL of the node.  [default: MAXWELL_NODE, else your local "
    "node]",
)


def single_run_option[Command: Callable[..., object]](text: str) -> Callable[[Command], Command]:
    """Returns a `--run` with this help, for a command that takes one run."""
    return click.option(
        "--run",
        type=click.Path(path_type=Path),
        metavar="DIR",
        multiple=True,
        callback=_only_run,
        help=text,
    )


def _only_run(context: click.Context, _: click.Parameter, runs: tuple[Path, ...]) -> Path | None:
    if len(runs) > 1:
        raise click.UsageError(
            f"`{context.command_path}` takes one --run; only `maxwell report` compares runs"
        )
    return runs[0] if runs else None


batch_run_option = single_run_option("Run directory of `maxwell run --tasks`, instead of a node.")
json_option = click.option("--json", is_flag=True, help="Print as JSON.")


def complete_node_process(
    context: click.Context, param: click.Parameter, incomplete: str
) -> list[CompletionItem]:
    """Completes process names, including exited ones for the commands that accept them."""
    from click.shell_completion import CompletionItem

    del param
    try:
        with connect(context.params.get("node")) as node:
            listed = node.processes(
                ended=context.info_name in ("calls", "logs", "ps", "why", "wait")
            )
    except MaxwellError:
        return []
    return [
        CompletionItem(process.name, help=process.outcome or process.state)
        for process in listed
        if process.name.startswith(incomplete)
    ]


names_argument = click.argument(
    "names",
    metavar="NAME...",
    nargs=-1,
    required=True,
    shell_complete=complete_node_process,
)
name_argument = click.argument("name", shell_complete=complete_node_process)


def connect(node: str | None) -> SyncNode:
    """Creates a client for the selected node without sending a request."""
    from maxwell.client.sync import connect_sync

    select_node(node)
    return connect_sync(node)


def batch_run(run: Path, node: str | None, settings: Settings | None = None) -> BatchRun:
    """Opens the batch that `--run` selects, in order to continue it."""
    from maxwell.batch.runs.batch_run import BatchRun
    from maxwell.cli.ui.run_notices import RunNotices
    from maxwell.records.run_directory import RunDirectory

    _reject_node(node)
    return BatchRun(RunDirectory(run), observer=RunNotices(settings))


def reading_run(run: Path, node: str | None) -> AbstractContextManager[NodeReader]:
    """Opens the run that `--run` selects, in order to read it."""
    from maxwell.batch.runs.reading import read_run
    from maxwell.cli.ui.run_notices import RunNotices

    _reject_node(node)
    return read_run(run, RunNotices())


def batch_name(run: Path | None, node: str | None) -> str:
    """Returns the default for an omitted name, which only `--run` provides."""
    from maxwell.records.batch_run import read_batch_run
    from maxwell.records.run_directory import RunDirectory

    if run is None:
        raise click.UsageError("missing argument: give a name, or --run DIR")
    _reject_node(node)
    return read_batch_run(RunDirectory(run).batch).name


def _reject_node(node: str | None) -> None:
    if node is not None:
        raise click.UsageError("--run and --node cannot be used together")


def rebid(process: SyncProcess, price: float | None, urgency: float | None = None) -> Process:
    response = process.bid(price, urgency=urgency)
    if price is None:
        return response
    # The response still has the old bid; the new one applies from the next slice.
    return msgspec.structs.replace(response, bid_ppm=round(price * 1_000_000))


def print_process(process: Process, *, json: bool) -> None:
    if json:
        print_json(process)
        return
    from maxwell.views.process_list_format import bid_text

    sys.stdout.write(f"{bid_text(process)}\n")


def print_names(processes: list[Process], *, json: bool) -> None:
    if json:
        print_json(processes)
        return
    for process in processes:
        sys.stdout.write(f"{process.name}\n")


def for_each(names: tuple[str, ...], action: Callable[[str], Process]) -> tuple[list[Process], int]:
    """Applies an action to each process, continuing after per-process errors.

    Returns the successful results and the last error's exit code, or 0.
    """
    from maxwell.cli.ui.console import print_maxwell_error

    results: list[Process] = []
    code = 0
    for name in names:
        try:
            results.append(action(name))
        except MaxwellError as error:
            if error.code == "MX2001" or len(names) == 1:
                raise
            sys.stdout.flush()
            print_maxwell_error(error)
            code = error.exit_code
    return results, code
