"""The process driver: runs Linux commands under supervisors, scheduled by the auction.

A cell runs a command's process tree for the time blocks it wins and charges the CPU time that Linux
reports (`crates/kernel/src/cell/blocks.rs`). This subsystem starts the command, reads its output,
reports its memory use, sends SIGTERM while it can still pay for a clean shutdown, and kills the
tree when its purse is empty.
"""

from __future__ import annotations

import os
import selectors
import signal
import subprocess
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Final

from maxwell.config.schema import COMMAND_MEMORY_MAX_BYTES
from maxwell.engine.core.hooks import Subsystem
from maxwell.engine.core.job_limits import GRACE_NS, SHUTDOWN_DIVISOR, received_credits, stop_reason
from maxwell.engine.core.process import MOVED, ExitStatus
from maxwell.engine.core.protocol import Output
from maxwell.engine.core.workdir import MARK_VARIABLE
from maxwell.errors import GuestError, MaxwellError, ModuleError
from maxwell.executor.handle import SupervisorHandle, chosen_meter
from maxwell.executor.status import classify_exit
from maxwell.units import format_energy

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

    from maxwell._native import Slot
    from maxwell.energy import EnergyModel
    from maxwell.engine.core.hooks import EngineContext
    from maxwell.engine.core.process import ProcessEntry
    from maxwell.engine.core.protocol import Message
    from maxwell.engine.drivers.process.model_calls import CommandCalls
    from maxwell.engine.drivers.process.result_socket import Reports
    from maxwell.engine.subsystems.stdin import Inputs

OUTPUT_BYTES: Final = 1 << 18
"""Read limit per output stream and event-loop iteration."""
SUPERVISOR_EXIT_TIMEOUT_S: Final = 0.1
"""How long to wait for a supervisor to exit before retrying in a later epoch."""
NO_CEILING_NS: Final = 1 << 62
"""An unlimited CPU allowance for the supervisor, since the cell throttles the tree."""
SIGNALLED: Final = 128
"""Offset that shells add to a fatal signal's number to form the exit code."""


class _Tree:
    """The state of a running command's process tree."""

    def __init__(
        self, entry: ProcessEntry, supervisor: SupervisorHandle, spawn: Callable[[Message], None]
    ) -> None:
        self.entry = entry
        self.supervisor = supervisor
        self.spawn = spawn
        """Registers the command with its cell once it is ready."""
        self.terms: Message | None = None
        self.status: int | None = None
        self.sigterm_at_ns: int | None = None
        self.stop_reason = ""
        """The exit reason if the command was stopped for exhausting its budget."""
        self.kill_reason = ""
        """The exit reason if the command was killed on request."""
        self.is_over = False


class ProcessDriver(Subsystem):
    """Starts, monitors and stops the node's Linux commands.

    Args:
        host: the engine.
        model: the node's energy model.
        base: the default working directory.
        inputs: standard input supplied by clients.
        calls: meters the commands' model calls.
        reports: receives the results that commands report.
    """

    def __init__(
        self,
        host: EngineContext,
        model: EnergyModel,
        base: Path,
        *,
        calls: CommandCalls,
        reports: Reports,
        inputs: Inputs | None = None,
    ) -> None:
        self._inputs = inputs
        self._calls = calls
        self._reports = reports
        self._host = host
        self._model = model
        self._base = base
        self._meter = chosen_meter()
        self._trees: dict[int, _Tree] = {}
        self._ended_ns = 0
        self._late: list[SupervisorHandle] = []
        self._selector = selectors.EpollSelector()

    @property
    def poll_fd(self) -> int | None:
        """Readable when a supervisor message or command output is available."""
        return self._selector.fileno()

    def start(self, entry: ProcessEntry, core: object, spawn: Callable[[Message], None]) -> None:
        """Starts a command and registers it with its cell once its tree can be frozen.

        Args:
            entry: the process.
            core: the cell's CPU core, or None if cells are not pinned.
            spawn: sends the spawn message, given a description of the process tree.
        """
        config = entry.config
        try:
            supervisor, argv, environ = self._prepare(entry)
        except (OSError, MaxwellError) as error:
            self._host.end(entry, _not_started(error), self._host.clock.elapsed_ns)
            return
        if supervisor.process.stdin is not None:
            assert self._inputs is not None
            self._inputs.take_pipe(entry, supervisor.process.stdin.fileno())
            supervisor.process.stdin.close()
        limit = config.memory_max_bytes
        has_limit = limit < COMMAND_MEMORY_MAX_BYTES
        supervisor.prepare(
            argv,
            environ=environ,
            cell_core=core if isinstance(core, int) else None,
            memory_max=limit if has_limit else None,
            is_held=True,
            meter=self._meter,
        )
        tree = self._trees[entry.pid] = _Tree(entry, supervisor, spawn)
        self._selector.register(supervisor.fileno(), selectors.EVENT_READ, (tree, 0))
        for number, stream in ((1, supervisor.process.stdout), (2, supervisor.process.stderr)):
            assert stream is not None
            os.set_blocking(stream.fileno(), False)
            self._selector.register(stream.fileno(), selectors.EVENT_READ, (tree, number))

    def _prepare(
        self, entry: ProcessEntry
    ) -> tuple[SupervisorHandle, Sequence[str], Mapping[str, str]]:
        """Starts a command's supervisor and returns it with the argv and environment to run.

        Raises:
            MaxwellError: the command cannot be sandboxed, or its limit cannot be enforced.
            OSError: the supervisor cannot start, or a file or directory is missing.
        """
        config = entry.config
        environ = dict(config.env)
        if not config.env_only:
            environ = {**os.environ, **environ}
        elif mark := os.environ.get(MARK_VARIABLE):
            environ[MARK_VARIABLE] = mark
        cwd = str(self._base if config.folder is None else config.folder)
        environ = self._calls.start(entry, environ)
        environ |= self._reports.open(entry)
        argv, inner = config.command, environ
        if config.confine:
            from maxwell.executor.confine.policy import Confinement

            names = tuple(name for name, _ in config.env)
            confinement = Confinement(env=names, kept=(), env_files=config.env_files)
            door = None if entry.calls is None else entry.calls.address
            argv, inner = confinement.wrap(argv, environ=environ, cwd=cwd, door=door)
        is_fed = self._inputs is not None and self._inputs.path_of(entry) is not None
        with nullcontext() if config.stdin is None else config.stdin.open("rb") as given:
            source = subprocess.PIPE if is_fed else given or subprocess.DEVNULL
            pipes = (source, subprocess.PIPE, subprocess.PIPE)
            return SupervisorHandle(environ=environ, cwd=cwd, streams=pipes), argv, inner

    def caller_of(self, environ: Mapping[str, str]) -> Mapping[str, str] | None:
        """Returns the submitter's environment for the command that runs with `environ`."""
        return self._calls.caller_of(environ)

    @property
    def cpu_ns(self) -> int:
        """Total CPU time of running and exited commands, as reported by their supervisors."""
        return self._ended_ns + sum(tree.supervisor.cpu_ns for tree in self._trees.values())

    # Supervisor messages and command output.

    def poll(self) -> None:
        """Reads pending supervisor messages and command output."""
        for key, _ in self._selector.select(0):
            if self._selector.get_map().get(key.fd) != key:
                continue  # an earlier event in this batch ended the command
            tree, number = key.data
            if number:
                self._read_output(tree, key.fd, number)
            else:
                for report in tree.supervisor.read():
                    self._take(tree, report)
                if tree.supervisor.closed and not tree.is_over:
                    self._end(tree, "lost", "its keeper was ended from outside")

    def _read_output(self, tree: _Tree, descriptor: int, number: int) -> None:
        try:
            data = os.read(descriptor, OUTPUT_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self._selector.unregister(descriptor)
            return
        self._host.dispatch(tree.entry, Output(pid=tree.entry.pid, stream=number, data=data))

    def _take(self, tree: _Tree, report: tuple[object, ...]) -> None:
        entry = tree.entry
        match report:
            case ("ready", int(main), str(words)):
                core_pj_per_ns = self._model.core_power_mw
                terms = tree.supervisor.tree_settings(main, core_pj_per_ns=core_pj_per_ns)
                if terms is None:
                    self._end(tree, "trapped", "could not start: nothing here can hold it")
                    return
                tree.terms = terms
                entry.metered_by = words
                tree.supervisor.allow(NO_CEILING_NS, 0)
            case ("started",):
                assert tree.terms is not None
                tree.spawn(tree.terms)
            case ("used", int(), int(memory_bytes), int(), int()):
                tree.supervisor.allow(NO_CEILING_NS, 0)
                self._host.send(entry, {"op": "weigh", "pid": entry.pid, "bytes": memory_bytes})
            case ("limit", str(what), int(size)):
                outcome = "out_of_memory" if what == "memory" else "killed"
                noun = "bytes of memory" if what == "memory" else "processes"
                self._end(tree, outcome, f"it had {size:,} {noun}")
            case ("ended", int(status)):
                tree.status = status
            case ("gone", int(status), int(), int(), int()):
                outcome, reason, code = classify_exit(status)
                if status < 0:
                    code = SIGNALLED - status
                if tree.kill_reason:
                    outcome, reason, code = "killed", tree.kill_reason, None
                elif tree.stop_reason:
                    outcome, reason, code = "bankrupt", tree.stop_reason, None
                self._end(tree, outcome, reason, exit_code=code)
            case ("failed", int(code)):
                self._refuse(tree, OSError(code, os.strerror(code)))
            case _:
                pass

    def _refuse(self, tree: _Tree, error: OSError) -> None:
        death = _not_started(error)
        self._end(tree, death.outcome, death.reason, exit_code=death.exit_code)

    def _end(self, tree: _Tree, outcome: str, reason: str, *, exit_code: int | None = None) -> None:
        """Terminates and settles a command, through its cell if it is registered there."""
        tree.is_over = True
        entry = tree.entry
        if tree.entry.is_held:
            if entry.calls is not None:
                # Its last call may need credits from the purse, which the cell is about to close.
                entry.calls.gateway.poll()
            end: Message = {"op": "kill", "pid": entry.pid, "outcome": outcome, "reason": reason}
            self._host.send(
                entry, {**end, "exit_code": exit_code, "cpu_ns": tree.supervisor.cpu_ns}
            )
        else:
            death = ExitStatus(outcome=outcome, reason=reason, exit_code=exit_code)  # type: ignore[arg-type]
            self._host.end(entry, death, self._host.clock.elapsed_ns)

    def end(self, entry: ProcessEntry, reason: str) -> None:
        """Stops a command on request: gracefully the first time, forcibly the second."""
        tree = self._trees.get(entry.pid)
        if tree is None or tree.is_over:
            return
        is_first, tree.kill_reason = not tree.kill_reason, reason
        if is_first and tree.status is None and entry.is_held:
            self.terminate(entry)
        else:
            self._end(tree, "killed", reason)

    # Settlement and exit.

    def on_settlement(self, slots: Mapping[int, Slot]) -> None:
        """Sends SIGTERM to commands that are low on funds; kills them after the grace period."""
        now_ns = self._host.clock.elapsed_ns
        for pid, tree in self._trees.items():
            if pid not in slots or tree.is_over:
                continue
            if tree.sigterm_at_ns is not None:
                if now_ns - tree.sigterm_at_ns > GRACE_NS:
                    tree.supervisor.kill()
            elif tree.status is None:
                tree.stop_reason = stop_reason(tree.entry, now_ns) or self._low_purse(tree.entry)
                if tree.stop_reason:
                    self.terminate(tree.entry)

    def _low_purse(self, entry: ProcessEntry) -> str:
        """Returns the exit reason if a purse is down to its shutdown reserve."""
        economy, config = self._host.economy, entry.config
        if config.top_up:
            return ""
        left = economy.ledger.statement(entry.pid).balance - entry.parked_credits
        if config.default_budget_uj is not None:
            left += economy.ledger.balance(config.account)
            is_low = left <= entry.funds_credits // SHUTDOWN_DIVISOR and not economy.may_wait(entry)
            return f"account {config.account!r} could not refill its purse" if is_low else ""
        given = received_credits(economy.ledger, entry)
        if left > given // SHUTDOWN_DIVISOR:
            return ""
        return f"a tenth of the {format_energy(given)} that it was given was left"

    def terminate(self, entry: ProcessEntry) -> bool:
        """Sends SIGTERM once and returns whether the process is a running command."""
        tree = self._trees.get(entry.pid)
        if tree is None or tree.is_over:
            return False
        if tree.sigterm_at_ns is None:
            tree.sigterm_at_ns = self._host.clock.elapsed_ns
            tree.supervisor.signal(signal.SIGTERM, everybody=True)
        return True

    def before_exit(self, entry: ProcessEntry) -> None:
        """Kills the command's remaining processes and drains its output."""
        tree = self._trees.get(entry.pid)
        if tree is None:
            return
        tree.is_over = True
        tree.supervisor.kill()
        self._unwatch(tree.supervisor.fileno())
        if not tree.supervisor.close(SUPERVISOR_EXIT_TIMEOUT_S):
            self._late.append(tree.supervisor)
        for number, stream in (
            (1, tree.supervisor.process.stdout),
            (2, tree.supervisor.process.stderr),
        ):
            assert stream is not None
            with suppress(OSError):
                while data := os.read(stream.fileno(), OUTPUT_BYTES):
                    self._host.dispatch(entry, Output(pid=entry.pid, stream=number, data=data))
            self._unwatch(stream.fileno())
            stream.close()

    def on_epoch(self) -> None:
        """Reaps supervisors that were slow to exit."""
        self._late = [supervisor for supervisor in self._late if not supervisor.close(0)]

    def _unwatch(self, descriptor: int) -> None:
        with suppress(KeyError):
            self._selector.unregister(descriptor)

    def on_exit(self, entry: ProcessEntry, slot: Slot, ending: str, t_ns: int) -> None:
        """Removes the command's tree and adds its CPU time to the total."""
        del slot, t_ns
        if ending != MOVED and (tree := self._trees.pop(entry.pid, None)) is not None:
            self._ended_ns += tree.supervisor.cpu_ns

    def close(self) -> None:
        """Shuts down all supervisors."""
        for supervisor in [*(tree.supervisor for tree in self._trees.values()), *self._late]:
            supervisor.close()
        self._selector.close()


def _not_started(error: OSError | MaxwellError) -> ExitStatus:
    """Converts a startup error to an exit status with the shell's conventional code."""
    if isinstance(error, MaxwellError):
        why, code = error.message, error.exit_code
    else:
        what = f": {error.filename}" if error.filename else ""
        why = f"{error.strerror}{what}"
        is_missing = isinstance(error, FileNotFoundError)
        code = ModuleError.exit_code if is_missing else GuestError.exit_code
    return ExitStatus(outcome="trapped", reason=f"could not start: {why}", exit_code=code)
