"""The part of `maxwell retry` and `maxwell resume` that starts a finished batch's next run."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import click

from maxwell.cli.options.help_layout import Option
from maxwell.cli.options.job import read_variables
from maxwell.cli.ui.console import print_note, print_warning
from maxwell.config.job_options import BATCHES
from maxwell.config.job_rules import check_values, process_table

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.batch.runs.readers import NodeReader
    from maxwell.cli.options.output_flags import Settings
    from maxwell.client.sync import SyncNode
    from maxwell.records.api.models import Process
    from maxwell.records.task_results import Command

wait_option: Final = click.option(
    "--wait", is_flag=True, help="Wait for the batch, and exit as `maxwell wait` does."
)
new_agent_option: Final = click.option(
    "--allow-new-agent",
    cls=Option,
    heading=BATCHES,
    is_flag=True,
    default=None,
    help="Continue although the agent has changed since its first verdict. The score then "
    "shows both versions.",
)


def reject_image_cache_max(text: str | None) -> None:
    """Rejects the option for a batch whose node is already running."""
    if text is not None:
        raise click.UsageError(
            "--image-cache-max requires --run with a run that has stopped; a node takes it from "
            "`maxwell up`"
        )


class RunStarter:
    """Continues batches with the options of one command line, which it checks first.

    Attributes:
        started: the names of the batches that had something to run.
    """

    def __init__(
        self, command: Command, options: dict[str, Any], settings: Settings, *, wait: bool
    ) -> None:
        self._command: Command = command
        self._settings = settings
        self._wait = wait
        self._terms = dict(options)
        self._terms["soft_limit"] = options["soft_limit"] or None  # Omitting the flag keeps it.
        self._env_files: tuple[str, ...] = self._terms.pop("env_files")
        check_values(process_table(self._terms))
        self._terms["env"] = read_variables(options["env"], self._env_files)
        self.started: Final[list[str]] = []

    def finish_if_idle(self, run: Path, name: str) -> tuple[Process, int] | None:
        """Returns the status and the exit code of a run that has nothing to do, and says so."""
        from maxwell.batch.runs.idle_run import is_idle
        from maxwell.batch.runs.work import describe_idle
        from maxwell.batch.views.threshold import check_takes_threshold
        from maxwell.cli.daemon_connection import batch_name, reading_run

        if name != batch_name(run, None) or not is_idle(run, self._command, self._terms):
            return None
        with reading_run(run, None) as saved:
            status = saved.process(name).info()
            if self._terms.get("solved_min") is not None:
                check_takes_threshold(status)
            if not self._settings.quiet:
                print_note(f"maxwell: {describe_idle(self._command, status)}")
            return status, self._exit_code(saved, status)

    def start(self, client: SyncNode, status: Process) -> int:
        """Submits a finished batch's next run, if it has one. Returns the exit code."""
        from maxwell.batch.runs.work import describe_idle, next_submission
        from maxwell.cli.commands.submit import send_work, start_work

        work = next_submission(
            client, self._command, status, self._terms, self._env_files, on_warning=print_warning
        )
        code = 0
        if work is None:
            has_started = False
        elif self._wait:
            code = send_work(client, work, self._settings, wait=True, json=False)
            has_started = code != 0 or client.process(status.name).info().pid != status.pid
        else:
            has_started = bool(start_work(client, work, self._settings))
        if not has_started:
            return self.follow(client, status, describe_idle(self._command, status))
        self.started.append(status.name)
        return code

    def follow(self, client: SyncNode, status: Process, note: str) -> int:
        """Explains why no run was submitted. If it waits, returns the batch's own exit code."""
        from maxwell.batch.runs.pause_notices import warn_while_waiting
        from maxwell.cli.ui.batch_progress import show_batch_progress
        from maxwell.cli.ui.process_notices import print_bill
        from maxwell.util.signal_wakeup import wake_on_signals

        if not self._settings.quiet:
            print_note(f"maxwell: {note}")
        if not (self._wait or self._terms.get("solved_min")):
            return 0
        if status.outcome is None:
            with (
                wake_on_signals(),
                warn_while_waiting(client, [status.name], {}, print_warning) as live,
                show_batch_progress(client, status.name, self._settings),
            ):
                status = client.process(status.name).wait()
            print_bill(client, status, self._settings, (), live.printed)
        return self._exit_code(client, status)

    def _exit_code(self, node: NodeReader, status: Process) -> int:
        from maxwell.cli.ui.threshold_outcome import has_threshold, report_exit_code

        solved_min: str | None = self._terms.get("solved_min")
        has_solved_all = status.batch and status.batch.succeeded == status.batch.count
        if has_solved_all and not has_threshold(status, solved_min):
            return 0  # Even if it was killed as its last job ended.
        return report_exit_code(node, status, self._settings, solved_min)
