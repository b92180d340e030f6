"""A command from its words to its report: what the command line and `maxwell.run` share."""

from __future__ import annotations

import os
import signal
import subprocess
import threading
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from maxwell.command.keeping import Keeping, Streams, chosen_meter
from maxwell.command.program import cannot_start, check_program
from maxwell.errors import MaxwellError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from maxwell.command.account import CommandAccount
    from maxwell.command.confine import Confinement  # noqa: TC004 - this record is never decoded
    from maxwell.node.entry import Entry
    from maxwell.observe.report import Report

OUTCOME_EXITS: Final = {"bankrupt": 120, "deadline": 124, "out_of_memory": 137, "lost": 125}
"""Return codes of ends that Maxwell brought about."""


class Command(msgspec.Struct, frozen=True, kw_only=True):
    """What is to be run, and on which terms.

    Attributes:
        argv: the command.
        node: keys of `[node]`: `budget` or `power`, `duration`, `cells`.
        name: of the process; that of the program when None.
        memory_max: such as `512 MiB`.
        spend_max: dollars that its model calls may cost, such as `0.50 USD`.
        energy_max: limit on everything it pays for, such as `100 kJ`.
        confinement: what it may see and reach; all that its user may when None.
        environ: its environment; this process's when None.
        cwd: its folder; this process's when None.
        out: the run's folder, which exists; None keeps no files.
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


class Ended(NamedTuple):
    """What came of a command."""

    report: Report
    returncode: int
    """Its exit code, or the negative number of the signal that ended it; what the end stands for
    when Maxwell brought it about."""
    output: tuple[bytes | None, bytes | None]
    """What came through pipes."""


def run_command(
    command: Command,
    *,
    streams: Streams = (None, None, None),
    written: bytes | None = None,
    on_ready: Callable[[Entry], None] | None = None,
    in_foreground: bool = False,
    cancelled: threading.Event | None = None,
    on_start: Callable[[], None] | None = None,
) -> Ended:
    """Runs a command to its end.

    Args:
        command: what.
        streams: its standard streams, as `subprocess.Popen` takes them.
        written: what its standard input gets, when that is a pipe.
        on_ready: called with the process right before it starts.
        in_foreground: whether this process is there for the command alone, as on the command line:
            signals and stops are passed on, and all inheritable files are.
        cancelled: ends the command when it is set.
        on_start: called before anything is written to the run's folder.

    Raises:
        ConfigError: a value is not usable; nothing has run.
        GuestError: MX1208 when it cannot be executed.
        ModuleError: MX1105 when there is no such program.
    """
    environ = os.environ if command.environ is None else command.environ
    check_program(command.argv[0], environ, command.cwd)
    with ExitStack() as stack:
        # The keeper's start takes as long as the imports here.
        keeping = Keeping(
            environ=command.environ, cwd=command.cwd, streams=streams, inherits=in_foreground
        )
        pipes = _Pipes(keeping, written) if subprocess.PIPE in streams else None
        if pipes is not None:
            stack.callback(pipes.close)
        stack.callback(keeping.close)
        from maxwell.command.account import CommandAccount
        from maxwell.command.config import admitted_program, command_fleet, command_model
        from maxwell.command.life import CommandLife
        from maxwell.config.records import COMMAND_MEMORY_MAX_BYTES
        from maxwell.node.journal import Journal
        from maxwell.observe.report import Report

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
        stack.callback(journal.close)
        program = admitted_program(command.argv[0], environ)
        account = CommandAccount(fleet, journal, model=command_model(fleet.node), program=program)
        entry = account.entry
        given = _open_calls(account, environ)
        if entry.calls is not None:
            stack.callback(entry.calls.close)
        argv = command.argv
        if command.confinement is not None:
            door = None if entry.calls is None else entry.calls.door
            inherited = dict(environ) if given is None else given
            argv, given = command.confinement.wrap(
                argv, environ=inherited, cwd=command.cwd, door=door
            )
        memory_max = entry.config.memory_max_bytes
        keeping.begin(
            argv,
            environ=given,
            cores=fleet.node.cells if "cells" in command.node else None,
            memory_max=memory_max if memory_max < COMMAND_MEMORY_MAX_BYTES else None,
            meter=chosen_meter(),
        )
        pid, entry.metered_by = _await_ready(keeping)
        stop = None
        if in_foreground:
            from maxwell.command.terminal import Foreground

            stop = stack.enter_context(Foreground(keeping, pid)).stop
        if on_ready is not None:
            on_ready(entry)
        life = CommandLife(fleet, keeping, account, on_stop=stop, cancelled=cancelled)
        record = life.run()
        if life.failed is not None:
            raise cannot_start(command.argv[0], life.failed, environ)
        seal = None if journal.receipts is None else journal.receipts.write_summary
        status = life.status if life.status is not None else -signal.SIGKILL
        return Ended(
            report=Report(record, run_dir=command.out, seal=seal),
            returncode=OUTCOME_EXITS.get(record.processes[0].outcome, status),
            output=(None, None) if pipes is None else pipes.close(),
        )


def _open_calls(account: CommandAccount, environ: Mapping[str, str]) -> dict[str, str] | None:
    """Opens a gateway if the command can call models; returns its environment, None if unchanged.

    Raises:
        ConfigError: the command has a limit that could not be enforced.
    """
    from maxwell.gateway.environment import is_set_up
    from maxwell.node.call_warnings import start_warnings

    entry = account.entry
    entry.warnings = start_warnings(entry.config, environ)
    if entry.config.spend_max_microusd is None and not is_set_up(environ):
        return None
    from maxwell.command.calls import open_calls

    return open_calls(account, entry, environ)


class _Pipes:
    """Reads and writes a command's pipes while it runs."""

    def __init__(self, keeping: Keeping, written: bytes | None) -> None:
        self._output: tuple[bytes | None, bytes | None] = (None, None)
        self._thread = threading.Thread(target=self._carry, args=(keeping, written), daemon=True)
        self._thread.start()

    def _carry(self, keeping: Keeping, written: bytes | None) -> None:
        self._output = keeping.process.communicate(written)

    def close(self) -> tuple[bytes | None, bytes | None]:
        """Returns all that came."""
        self._thread.join()
        return self._output


def _await_ready(keeping: Keeping) -> tuple[int, str]:
    """Waits until the command could begin; returns its pid and what counts its CPU time."""
    while not keeping.closed:
        for report in keeping.read():
            match report:
                case ("ready", int(pid), str(metered_by)):
                    return pid, metered_by
                case _:
                    pass
    raise MaxwellError(
        "the process that watches the command did not start",
        code="MX1901",
        hint=f"`{' '.join(keeping.words)}` shows why",
    )
