"""`maxwell logs`: prints a process's captured output."""

from __future__ import annotations

import sys
from codecs import getincrementaldecoder
from typing import TYPE_CHECKING, Final, TextIO

import click

from maxwell.cli.commands.why import (
    chosen_run,
    complete_process,
    process_of_node,
    run_option,
)
from maxwell.cli.daemon_connection import node_option
from maxwell.cli.options.output_flags import Settings, common_options
from maxwell.cli.ui.console import printable
from maxwell.errors import ConfigError, choices_hint
from maxwell.records.log_files import STDERR, STDOUT
from maxwell.util.signal_wakeup import wake_on_signals

if TYPE_CHECKING:
    from pathlib import Path

    from maxwell.records.run_directory import RunDirectory

CHUNK_BYTES: Final = 1 << 20


@click.command()
@click.argument("process", shell_complete=complete_process)
@click.option(
    "-f",
    "--follow",
    is_flag=True,
    help="Stream output, across restarts, until the job exits. Requires a node.",
)
@click.option(
    "-p",
    "--previous",
    is_flag=True,
    help="Print the attempt before the latest restart, retry or escalation. Requires a node.",
)
@click.option(
    "--attempt", type=click.IntRange(min=1), metavar="N", help="Print attempt N of a batch's task."
)
@run_option
@node_option
@common_options
@click.pass_obj
def command(
    settings: Settings,
    *,
    process: str,
    follow: bool,
    previous: bool,
    attempt: int | None,
    run: Path | None,
    node: str | None,
) -> int:
    """Print the output of a job.

    Writes the captured stdout to stdout and the captured stderr to stderr. A fleet run retains the
    newest 16 MiB per stream, and a node retains the newest 8 to 16 MiB per attempt. A task, or a
    job with a judge, keeps all of its stdout and both ends of its stderr. `maxwell run MODULE.wasm`
    does not capture output.
    """
    if follow:
        click.get_current_context().with_resource(wake_on_signals())
    daemon_process = process_of_node(process, run, node, settings)
    if daemon_process is not None:
        writers = {STDOUT: Writer(sys.stdout), STDERR: Writer(sys.stderr)}
        for stream, data in daemon_process.output(
            follow=follow, previous=previous, attempt=attempt or 0
        ):
            writers.get(stream, writers[STDERR]).write(
                data if stream in writers else b"maxwell: " + data
            )
        for writer in writers.values():
            writer.finish()
        return 0
    if attempt:
        raise click.UsageError("--attempt requires a job of a batch")
    if previous:
        raise click.UsageError("--previous requires a process on a node; a run has no restarts")
    if follow:
        raise click.UsageError(
            "--follow requires a process on a node; a run stores its output in files"
        )
    run_dir = chosen_run(run, settings)
    files = [(run_dir.output_file(process, name), name) for name in ("stdout", "stderr")]
    existing = [(file, name) for file, name in files if file.is_file()]
    if not existing:
        raise _no_output_error(run_dir, process)
    for file, name in existing:
        _copy(file, sys.stdout if name == "stdout" else sys.stderr)
    return 0


class Writer:
    """Writes process output, escaping control characters on a terminal."""

    def __init__(self, target: TextIO) -> None:
        self._target = target
        # A UTF-8 sequence may span two chunks.
        self._decoder = getincrementaldecoder("utf-8")("replace")

    def write(self, data: bytes) -> None:
        if self._target.isatty():
            self._target.write(printable(self._decoder.decode(data)))
        else:
            self._target.buffer.write(data)
        self._target.flush()

    def finish(self) -> None:
        """Flushes any incomplete UTF-8 sequence."""
        self._target.write(self._decoder.decode(b"", final=True))
        self._target.flush()


def _copy(file: Path, target: TextIO) -> None:
    writer = Writer(target)
    with file.open("rb") as source:
        while data := source.read(CHUNK_BYTES):
            writer.write(data)
    writer.finish()


def _no_output_error(run_dir: RunDirectory, process: str) -> ConfigError:
    from maxwell.views.report import Report

    if run_dir.report.is_file():
        Report.load(run_dir.path).process(process)  # Raises if the run has no such process.
        return ConfigError(
            f"no output found for {process!r} in {run_dir.path}: the process wrote nothing, or "
            "ran as a single module, whose output is not captured",
            hint=f"run `maxwell why {process}` for a summary of the process",
        )
    with_output = sorted(file.stem for file in run_dir.output.glob("*.std*"))
    return ConfigError(
        f"no output found for {process!r} in {run_dir.path}",
        code="MX1001",
        hint=choices_hint(process, with_output)
        if with_output
        else "no process in this run produced output",
    )
