"""`maxwell wait`: waits for processes to exit."""

from __future__ import annotations

import shlex
import sys
from typing import TYPE_CHECKING

import click

from maxwell.cli.daemon_connection import (
    connect,
    for_each,
    json_option,
    names_argument,
    node_option,
)
from maxwell.cli.options.job import solved_min_option
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.console import (
    print_json,
    print_maxwell_error,
    print_note,
    print_warning,
    printable,
)
from maxwell.errors import NodeError
from maxwell.util.signal_wakeup import wake_on_signals

if TYPE_CHECKING:
    from maxwell.records.api.models import Process


@click.command()
@names_argument
@click.option(
    "--download",
    metavar="DIR",
    help="Write the changed files and the logs of a cluster's portable job or batch to this "
    "directory. For a VM on a remote node, write its files and delete the node's copy.",
)
@solved_min_option
@json_option
@node_option
@common_options
@click.pass_obj
def command(
    settings: Settings,
    *,
    names: tuple[str, ...],
    download: str | None,
    solved_min: str | None,
    json: bool,
    node: str | None,
) -> int:
    """Wait for jobs or batches to end, and print each exit status.

    Exits with the code of the last process listed, using the same codes as `maxwell run`. The
    name of a batch waits for all of its jobs, and gives exit code 1 if any of them failed.
    With --solved-min, here or at submission, every listed batch must reach its share instead.
    With --pick, wrong answers do not count as failures.
    Meanwhile, it shows their progress, their cost and an estimate of the time left.
    """
    from maxwell.batch.runs.pause_notices import warn_while_waiting
    from maxwell.batch.views.advice import cut_warning, ending_hint
    from maxwell.batch.views.failures import failure_lines
    from maxwell.batch.views.summary import exit_status_text
    from maxwell.cli.ui.batch_progress import show_batch_progress
    from maxwell.cli.ui.process_notices import ending_lines
    from maxwell.cli.ui.threshold_outcome import has_threshold, report_exit_code
    from maxwell.client.requests import returncode

    failures: list[int] = []  # The exit codes of failed downloads.
    threshold_codes: list[int] = []  # The exit codes of batches that have a `--solved-min`.
    with (
        wake_on_signals(),
        connect(node) as client,
        warn_while_waiting(client, names, {}, print_warning) as live,
    ):

        def wait(name: str) -> Process:
            if solved_min is not None:
                from maxwell.batch.views.threshold import check_takes_threshold

                check_takes_threshold(client.process(name).info())
            with show_batch_progress(client, name, settings):
                process = client.process(name).wait()
            has_summary = process.batch and (process.batch.vary or process.batch.tasks_max)
            shows_bill = (process.models or has_summary or settings.verbose) and not settings.quiet
            if not json:
                sys.stdout.write(f"{printable(exit_status_text(process))}\n")
                sys.stdout.flush()
                for line in ending_lines(client, process, settings)[1:] if shows_bill else ():
                    print_note(f"maxwell: {line}")
                for warning in process.warnings:
                    if (process.name, warning) not in live.printed:
                        print_warning(f"{name}: {warning}")
            if download is not None:
                client.on_warning = print_warning
                try:
                    client.process(name).download(download, delete=True)
                except NodeError as error:  # The status and the advice to resume still apply.
                    print_maxwell_error(error)
                    failures.append(error.exit_code)
            elif process.directory_id and not json:
                option = shlex.join([name, "--download", f"{name}-files"])
                print_note(f"maxwell: to get its files, run `maxwell wait {option}` within a day")
            if process.batch and not (json or settings.quiet or shows_bill):
                for line in filter(None, [*failure_lines(process), ending_hint(process)]):
                    print_note(f"maxwell: {line}")
            if has_threshold(process, solved_min):
                threshold_codes.append(report_exit_code(client, process, settings, solved_min))
            return process

        exited, code = for_each(names, wait)
    if json:
        print_json(exited)
        sys.stdout.flush()
    for warning in filter(None, map(cut_warning, exited)):
        print_warning(warning)
    if code:
        return code
    last_code = 0 if has_threshold(exited[-1], solved_min) else returncode(exited[-1])
    # A missed threshold (exit code 1) takes precedence over one that is still undecided (75).
    threshold_code = min(filter(None, threshold_codes), default=0)
    return last_code or threshold_code or max(failures, default=0)
