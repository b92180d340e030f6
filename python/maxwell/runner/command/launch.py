"""Runs a standalone command and builds its report, for the CLI and `maxwell.run`."""

from __future__ import annotations

import os
import signal
import subprocess
import threading
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.errors import MaxwellError
from maxwell.executor.handle import Streams, SupervisorHandle, chosen_meter
from maxwell.executor.program import cannot_start, check_program
from maxwell.runner.receipts import enable_receipts

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from maxwell.engine.core.process import ProcessEntry
    from maxwell.executor.confine.policy import Confinement  # noqa: TC004 - this record is never decoded
    from maxwell.observe.report import Report
    from maxwell.runner.command.account import CommandAccount

OUTCOME_EXITS: Final = {"bankrupt": 120, "deadline": 124, "out_of_memory": 137, "lost": 125}
"""Return codes for commands that Maxwell terminated."""


class Command(msgspec.Struct, frozen=True, kw_only=True):
    """A command and its limits.

    Attributes:
        argv: the program and its arguments.
        node: `[node]` settings: `budget` or `power`, `duration`, `cells`.
        name: the process name; defaults to the program name.
        memory_max: the memory limit, such as `512 MiB`.
        spend_max: the cost limit for model calls, such as `0.50 USD`.
        energy_max: the limit on all energy charges, such as `100 kJ`.
        confinement: sandbox options, or None for no sandbox.
        environ: the environment; inherited by default.
        cwd: the working directory; inherited by default.
        out: an existing output directory, or None to write no files.
    """

    argv: tuple[str, ...]
    node: dict[str, object]
    name: str | None = None
    memory_max: str | None = None
    spend_max: str | None = None
    energy_max: str | None = None
    confinement: Confinement | None = None
    environ: dict[str, str] | None = None
    cwd: str | None = None
    out: Path | None = None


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
    written: bytes | None = None,
    on_ready: Callable[[ProcessEntry], None] | None = None,
    in_foreground: bool = False,
    cancelled: threading.Event | None = None,
    on_start: Callable[[], None] | None = None,
) -> CommandResult:
    """Runs a command to completion.

    Args:
        command: the command and its limits.
        streams: the standard streams, as for `subprocess.Popen`.
        written: data for stdin, if it is a pipe.
        on_ready: called with the process just before it starts.
        in_foreground: whether to forward signals, job control and inheritable descriptors.
        cancelled: kills the command when set.
        on_start: called before anything is written to the output directory.

    Raises:
        ConfigError: a value is invalid; nothing has run.
        GuestError: MX1208 if the program cannot be executed.
        ModuleError: MX1105 if the program is not found.
    """
    environ = os.environ if command.environ is None else command.environ
    check_program(command.argv[0], environ, command.cwd)
    with ExitStack() as stack:
        # Start the supervisor first, so that its startup overlaps with the setup below.
        supervisor = SupervisorHandle(
            environ=command.environ, cwd=command.cwd, streams=streams, inherits=in_foreground
        )
        pipes = _Pipes(supervisor, written) if subprocess.PIPE in streams else None
        if pipes is not None:
            stack.callback(pipes.close)
        stack.callback(supervisor.close)
        from maxwell.config.schema import COMMAND_MEMORY_MAX_BYTES
        from maxwell.engine.core.journal import Journal
        from maxwell.engine.drivers.process.config import (
            admitted_program,
            command_fleet,
            command_model,
        )
        from maxwell.observe.report import Report
        from maxwell.runner.command.account import CommandAccount
        from maxwell.runner.command.loop import CommandLoop

        fleet = command_fleet(
            command.argv,
            node=command.node,
            name=command.name,
            memory_max=command.memory_max,
            spend_max=command.spend_max,
            energy_max=command.energy_max,
            confine=command.confinement is not None,
            cwd=command.cwd,
        )
        journal = Journal(command.out, None, None, on_start=on_start)
        enable_receipts(journal, command.out)
        stack.callback(journal.close)
        program = admitted_program(command.argv[0], environ)
        account = CommandAccount(fleet, journal, model=command_model(fleet.node), program=program)
        entry = account.entry
        given = _open_calls(account, environ)
        if entry.calls is not None:
            stack.callback(entry.calls.close)
        argv = command.argv
        if command.confinement is not None:
            gateway_address = None if entry.calls is None else entry.calls.address
            inherited = dict(environ) if given is None else given
            argv, given = command.confinement.wrap(
                argv, environ=inherited, cwd=command.cwd, door=gateway_address
            )
        memory_max = entry.config.memory_max_bytes
        supervisor.prepare(
            argv,
            environ=given,
            cores=fleet.node.cells if "cells" in command.node else None,
            memory_max=memory_max if memory_max < COMMAND_MEMORY_MAX_BYTES else None,
            meter=chosen_meter(),
        )
        pid, entry.metered_by = _await_ready(supervisor)
        stop = None
        if in_foreground:
            from maxwell.executor.terminal import Foreground

            stop = stack.enter_context(Foreground(supervisor, pid)).stop
        if on_ready is not None:
            on_ready(entry)
        loop = CommandLoop(fleet, supervisor, account, on_stop=stop, cancelled=cancelled)
        record = loop.run()
        if loop.failed is not None:
            raise cannot_start(command.argv[0], loop.failed, environ)
        seal = None if journal.receipts is None else journal.receipts.write_summary
        status = loop.status if loop.status is not None else -signal.SIGKILL
        return CommandResult(
            report=Report(record, run_dir=command.out, seal=seal),
            returncode=OUTCOME_EXITS.get(record.processes[0].outcome, status),
            output=(None, None) if pipes is None else pipes.close(),
        )


def _open_calls(account: CommandAccount, environ: Mapping[str, str]) -> dict[str, str] | None:
    """Opens a gateway if the command can call models; returns its environment, None if unchanged.

    Raises:
        ConfigError: the command has a limit that could not be enforced.
    """
    from maxwell.engine.drivers.process.call_warnings import start_warnings
    from maxwell.gateway.environment import is_set_up

    entry = account.entry
    entry.warnings = start_warnings(entry.config, environ)
    if entry.config.spend_max_microusd is None and not is_set_up(environ):
        return None
    from maxwell.engine.drivers.process.call_billing import open_calls

    return open_calls(account, entry, environ)


class _Pipes:
    """Reads and writes a command's pipes while it runs."""

    def __init__(self, supervisor: SupervisorHandle, written: bytes | None) -> None:
        self._output: tuple[bytes | None, bytes | None] = (None, None)
        self._thread = threading.Thread(target=self._carry, args=(supervisor, written), daemon=True)
        self._thread.start()

    def _carry(self, supervisor: SupervisorHandle, written: bytes | None) -> None:
        self._output = supervisor.process.communicate(written)

    def close(self) -> tuple[bytes | None, bytes | None]:
        """Waits for EOF and returns the captured stdout and stderr."""
        self._thread.join()
        return self._output


def _await_ready(supervisor: SupervisorHandle) -> tuple[int, str]:
    """Waits until the command is ready; returns its PID and CPU accounting backend."""
    while not supervisor.closed:
        for report in supervisor.read():
            match report:
                case ("ready", int(pid), str(metered_by)):
                    return pid, metered_by
                case _:
                    pass
    raise MaxwellError(
        "the process that watches the command did not start",
        code="MX1901",
        hint=f"`{' '.join(supervisor.argv)}` shows why",
    )
