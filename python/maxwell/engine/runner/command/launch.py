"""Runs a standalone command and builds its report, for the CLI and `maxwell.run`."""

from __future__ import annotations

import os
import signal
import subprocess
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from maxwell.config.job_rules import is_enabled, requests_vm
from maxwell.engine.runner.receipts import enable_receipts
from maxwell.runtimes.command.handle import Streams, SupervisorHandle
from maxwell.runtimes.command.program_check import check_program, exec_error

if TYPE_CHECKING:
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.direct_engine import DirectEngine
    from maxwell.records.run_metrics import RunRecord
    from maxwell.runtimes.command.confine.bubblewrap_sandbox import Confinement
    from maxwell.views.report import Report

OUTCOME_EXITS: Final = {"bankrupt": 120, "deadline": 124, "out_of_memory": 137, "lost": 125}
"""Return codes for commands that Maxwell terminated."""


class Command(msgspec.Struct, frozen=True, kw_only=True):
    """A command and its options.

    Attributes:
        argv: the program and its arguments.
        process: its job options, as keys of `[[process]]`.
        node: `[node]` settings: `budget` or `power`, `duration`, `cells`.
        models: transformers to serve, each as `[NAME=]MODEL`.
        environ: the environment; inherited by default.
        exposed_variables: the names of the variables that a sandbox receives.
        masked_files: files with API keys that a sandbox must not see.
        cwd: the working directory; inherited by default.
        out: an existing output directory, or None to write no files.
        has_terminal: whether a VM gives the command a controlling terminal.
    """

    argv: tuple[str, ...]
    process: dict[str, object]
    node: dict[str, object]
    models: Sequence[str] = ()
    environ: dict[str, str] | None = None
    exposed_variables: tuple[str, ...] = ()
    masked_files: tuple[str, ...] = ()
    cwd: str | None = None
    out: Path | None = None
    has_terminal: bool = False


class CommandResult(NamedTuple):
    """The result of running a command."""

    report: Report
    returncode: int
    """The exit code, a negated signal number, or a code from `OUTCOME_EXITS`."""
    output: tuple[bytes | None, bytes | None]
    """Captured stdout and stderr."""


def run_command(
    command: Command,
    *,
    streams: Streams = (None, None, None),
    stdin_data: bytes | None = None,
    on_ready: Callable[[ProcessEntry], None] | None = None,
    in_foreground: bool = False,
    cancelled: threading.Event | None = None,
    on_start: Callable[[], None] | None = None,
    on_progress: Callable[[str], None] | None = None,
    on_warning: Callable[[str, str], None] | None = None,
    on_notice: Callable[[str], None] | None = None,
) -> CommandResult:
    """Runs a command to completion.

    Args:
        streams: the standard streams, as for `subprocess.Popen`.
        stdin_data: data for stdin, if it is a pipe.
        on_ready: called with the process just before it starts.
        in_foreground: whether to forward signals, job control and inheritable descriptors.
        cancelled: kills the command when set.
        on_start: called before anything is written to the output directory.
        on_progress: called with each step of importing a model, or building a VM's image.
        on_warning: called with the command's name and each warning that arises while it runs.
        on_notice: called with the reason if the command has to wait for GPUs or model replies.

    Raises:
        ConfigError: a value is invalid; nothing has run.
        GuestError: MX1208 if the program cannot be executed.
        ModuleError: MX1105 if the program is not found.
    """
    environ = os.environ if command.environ is None else command.environ
    # A VM looks the program up in its image, and a sandbox provides `maxwell guest` itself.
    is_provided = is_enabled(command.process, "confine") and command.argv[:2] == (
        "maxwell",
        "guest",
    )
    if not (requests_vm(command.process) or is_provided):
        check_program(command.argv[0], environ, command.cwd)
    with ExitStack() as stack:
        # Start the supervisor first, so that its startup overlaps with the setup below.
        supervisor = SupervisorHandle(
            environ=command.environ, cwd=command.cwd, streams=streams, inherits=in_foreground
        )
        pipes = _Pipes(supervisor, stdin_data) if subprocess.PIPE in streams else None
        if pipes is not None:
            stack.callback(pipes.close)
        stack.callback(supervisor.close)
        from maxwell.config.single_command import single_command
        from maxwell.engine.core.journal import Journal
        from maxwell.engine.direct_engine import DirectEngine
        from maxwell.engine.drivers.process.direct_driver import DirectCommand
        from maxwell.views.report import Report

        process = command.process
        if _is_attended(command, streams, in_foreground=in_foreground):
            process = {"on_loop": "warn", **process}
        fleet, cores = single_command(
            command.argv, process=process, node=command.node, cwd=command.cwd
        )
        (spec,) = fleet.processes
        spec = msgspec.structs.replace(
            spec,
            tty=spec.tty or command.has_terminal,
            env_files=(*spec.env_files, *command.masked_files),
        )
        fleet = msgspec.structs.replace(fleet, processes=(spec,))
        if command.models:
            from maxwell.engine.drivers.model_calls.served_transformers import with_models

            fleet = with_models(fleet, command.models, on_progress)
        journal = Journal(command.out, None, None, on_start=on_start)
        journal.report_to(on_progress, on_warning, on_notice)
        enable_receipts(journal, command.out)
        stack.callback(journal.close)
        confinement = _confinement(command) if spec.confine else None
        direct = DirectCommand(supervisor, environ, command.cwd, confinement, cores)
        engine = DirectEngine(
            stack, fleet, journal, direct, bool if cancelled is None else cancelled.is_set
        )
        engine.driver.on_last_replies = journal.on_notice
        engine.driver.skips_last_replies = bool if cancelled is None else cancelled.is_set
        journal.on_notice = lambda _: None  # From here on, `on_ready` describes the command.
        if in_foreground:
            _share_terminal(stack, supervisor, engine)
        if on_ready is not None:
            on_ready(engine.entry)
        record = _run_to_exit(engine, cancelled)
        monitor = engine.driver.monitor
        if monitor.exec_errno is not None:
            raise exec_error(command.argv[0], monitor.exec_errno, environ)
        seal = None if journal.receipts is None else journal.receipts.write_summary
        status = monitor.returncode if monitor.returncode is not None else -signal.SIGKILL
        if spec.vm and record.processes[0].outcome == "trapped":
            status = record.processes[0].exit_code or status
        return CommandResult(
            report=Report(record, run_dir=command.out, seal=seal),
            returncode=OUTCOME_EXITS.get(record.processes[0].outcome, status),
            output=(None, None) if pipes is None else pipes.close(),
        )


def _is_attended(command: Command, streams: Streams, *, in_foreground: bool) -> bool:
    """Returns whether a person is at the command's terminal, and so can interrupt a loop."""
    stdin, stdout, _ = streams
    descriptor = 0 if command.has_terminal else _descriptor(stdin, inherited=0)
    if not os.isatty(descriptor):
        return False
    # Only the CLI prints warnings. A Python caller that captures the output sees nothing.
    if not (in_foreground or os.isatty(_descriptor(stdout, inherited=1))):
        return False
    try:
        return os.tcgetpgrp(descriptor) == os.getpgrp()  # Otherwise it is a background job.
    except OSError:
        return True  # The terminal was opened for the command.


def _descriptor(stream: int | IO[Any] | None, *, inherited: int) -> int:
    """Returns a stream's file descriptor, which is negative for `PIPE` and `DEVNULL`."""
    if stream is None:
        return inherited
    return stream if isinstance(stream, int) else stream.fileno()


def _share_terminal(stack: ExitStack, supervisor: SupervisorHandle, engine: DirectEngine) -> None:
    from maxwell.runtimes.command.terminal import Foreground

    foreground = stack.enter_context(Foreground(supervisor, engine.main_pid))
    driver, announce = engine.driver, engine.driver.on_last_replies

    def on_last_replies(notice: str) -> None:
        foreground.take_over()
        announce(notice)

    driver.on_suspend, driver.on_last_replies = foreground.stop, on_last_replies
    driver.skips_last_replies = lambda: foreground.is_interrupted


def _confinement(command: Command) -> Confinement:
    from maxwell.runtimes.command.confine.bubblewrap_sandbox import Confinement

    kept = () if command.out is None else (os.path.abspath(command.out),)
    return Confinement(env=command.exposed_variables, kept=kept, env_files=command.masked_files)


def _run_to_exit(engine: DirectEngine, cancelled: threading.Event | None) -> RunRecord:
    """Starts the command, polls the engine until it exits, and returns the run record."""
    from maxwell.engine.runner.run_record import finish_run
    from maxwell.records.exit_status import ExitStatus
    from maxwell.runtimes.command.exit_status import orphan_warning

    driver, entry = engine.driver, engine.entry
    started_at = datetime.now(UTC).isoformat(timespec="seconds")
    engine.start()
    while entry.is_alive:
        engine.poll(driver.timeout_s)
        if cancelled is not None and cancelled.is_set():
            driver.stop(entry, ExitStatus("killed", "kill_requested", "cancelled by the caller"))
    engine.economy.check({})
    if count := driver.monitor.orphan_count:
        engine.warn(orphan_warning(count))
    cells = (engine.direct.cell_record(),)
    return finish_run(
        engine, cells, started_at=started_at, interrupted=driver.monitor.was_interrupted
    )


class _Pipes:
    """Reads and writes a command's pipes while it runs."""

    def __init__(self, supervisor: SupervisorHandle, stdin_data: bytes | None) -> None:
        self._output: tuple[bytes | None, bytes | None] = (None, None)
        self._thread = threading.Thread(
            target=self._communicate, args=(supervisor, stdin_data), daemon=True
        )
        self._thread.start()

    def _communicate(self, supervisor: SupervisorHandle, stdin_data: bytes | None) -> None:
        self._output = supervisor.process.communicate(stdin_data)

    def close(self) -> tuple[bytes | None, bytes | None]:
        """Waits for EOF and returns the captured stdout and stderr."""
        self._thread.join()
        return self._output
