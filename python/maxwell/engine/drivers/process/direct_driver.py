"""The process driver for a standalone command, which keeps its caller's streams and terminal.

No cell is involved. The supervisor reports the CPU time `used`, `DirectScheduler` charges it, and
the driver answers with a *ceiling*: the CPU time that the balance allows. `monitor` decides on
signals and the exit status. `runtimes.command.supervisor_protocol` lists the reports' fields.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from maxwell.engine.core.spending_limits import (
    budget_used,
    out_of_funds,
    stop_status,
    taxes_erasure,
    warn_of_default_budget,
)
from maxwell.engine.drivers.process.launch_setup import CommandDriver, launch_config, prepare_launch
from maxwell.errors import MaxwellError
from maxwell.records.exit_status import run_timeout
from maxwell.runtimes.command.handle import chosen_meter
from maxwell.units import format_energy

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from maxwell.config import FleetConfig, ProcessConfig
    from maxwell.engine.core.gpu_charges import GpuCharges
    from maxwell.engine.core.process_state import ProcessEntry
    from maxwell.engine.core.subsystem_interface import EngineContext
    from maxwell.engine.core.worker_protocol import Message
    from maxwell.engine.direct.single_command_scheduler import DirectScheduler
    from maxwell.engine.drivers.model_calls.gateway_manager import GatewayManager
    from maxwell.engine.drivers.process.launch_setup import LaunchSpec
    from maxwell.records.exit_status import ExitStatus
    from maxwell.runtimes.command.confine.bubblewrap_sandbox import Confinement
    from maxwell.runtimes.command.handle import SupervisorHandle

FINAL_READING_POLL_S: Final = 0.05
_HELD_CALL_POLL_S: Final = 0.05


class DirectCommand(NamedTuple):
    """The supervisor, environment and launch options of a standalone command."""

    supervisor: SupervisorHandle
    environ: Mapping[str, str]
    cwd: str | None
    confinement: Confinement | None
    cores: int | None
    """The number of cores to use; None for all."""


class DirectDriver(CommandDriver):
    """Runs one command under the direct scheduler and enforces its limits.

    Attributes:
        on_suspend: called when the command is suspended, as by Ctrl-Z; returns on resume.
        on_last_replies: called with a notice if the command's last model calls outlast it.
        skips_last_replies: returns whether to stop waiting for them.
    """

    def __init__(
        self,
        engine: EngineContext,
        fleet: FleetConfig,
        scheduler: DirectScheduler,
        command: DirectCommand,
        calls: GatewayManager | None,
    ) -> None:
        self._engine = engine
        self._duration_ns = fleet.node.duration_ns
        self._scheduler = scheduler
        self._command = command
        self._supervisor = command.supervisor
        self._calls = calls
        self.monitor: Final = self.monitor_type(fleet.processes[0].memory_max_bytes, on_cell=False)
        self.on_suspend: Callable[[], None] = lambda: None
        self.on_last_replies: Callable[[str], None] = lambda _: None
        self.skips_last_replies: Callable[[], bool] = bool

    def _environment(self, spec: ProcessConfig) -> Mapping[str, str]:
        del spec
        return self._command.environ

    @property
    def poll_fd(self) -> int:
        return self._supervisor.fileno()

    @property
    def _deadline_ns(self) -> int | None:
        return self._duration_ns and self._duration_ns + self._scheduler.entry.call_status.held_ns

    @property
    def timeout_s(self) -> float | None:
        """The time until the next deadline, if there is one."""
        now_ns = self._engine.clock.elapsed_ns
        if self._calls is not None and self._calls.scheduler.rates.has_calls:
            return _HELD_CALL_POLL_S
        if self._scheduler.entry.gpu is not None:
            return max(0, self._scheduler.epoch_end_ns - now_ns) / 1e9
        deadlines = (self.monitor.kill_at_ns, self._deadline_ns)
        return min(((t - now_ns) / 1e9 for t in deadlines if t and t > now_ns), default=None)

    def start(
        self, entry: ProcessEntry, cpus: Sequence[int], ready: Callable[[Message], None]
    ) -> None:
        """Asks the supervisor to fork the command, and waits until the child process exists.

        The child does not execute the program until `send_ceiling` sends its first CPU time limit.
        The engine has no other workload, so this method can block and raise startup errors
        directly.
        """
        launch = self._prepare_launch(entry)
        self._supervisor.prepare(
            launch.argv,
            environ=launch.environ,
            cores=self._command.cores,
            cpus=cpus,
            memory_max=launch.memory_max,
            meter=chosen_meter(),
            erasure_tax=taxes_erasure(entry, self._engine.config),
            runner_spec=launch.runner_spec,
            locks=entry.cards.locks,
        )
        pid, entry.launch.metered_by = _await_ready(self._supervisor)
        ready({"main": pid})

    def _prepare_launch(self, entry: ProcessEntry) -> LaunchSpec:
        command, config = self._command, launch_config(entry)
        return prepare_launch(
            entry,
            config,
            self._calls,
            command.environ,
            cwd=command.cwd,
            confinement=command.confinement,
        )

    def send_ceiling(self) -> None:
        """Sends the supervisor the CPU time that the command's remaining credits allow."""
        self._supervisor.allow(*self._scheduler.ceilings_ns())

    def stop(self, entry: ProcessEntry, status: ExitStatus) -> None:
        """Kills the command without a grace period, as `subprocess.run` does when cancelled."""
        if entry.is_alive and self.monitor.returncode is None:
            self.monitor.kill(status)
            self._send_signals()

    def before_exit(self, entry: ProcessEntry) -> None:
        """Logs the command's warnings and records its final usage in the ledger."""
        for text in (*self.monitor.take_warnings(), *entry.warnings):
            self._engine.warn(text)
        self._scheduler.charge_exit()
        self._engine.end_epoch()

    def destroy(self, entry: ProcessEntry) -> None:
        """Does nothing: the command's processes have exited, and the runner owns the supervisor."""

    def close(self) -> None:
        """Releases the driver's own resources."""

    def poll(self) -> None:
        """Handles the supervisor's reports, then checks the deadlines."""
        engine, monitor, entry = self._engine, self.monitor, self._scheduler.entry
        readable = self._scheduler.readable
        if self._calls and self._calls.poll_fd in readable and monitor.returncode is None:
            self.send_ceiling()  # A model call has changed the purse.
        if self.poll_fd in readable:
            for report in self._supervisor.read():
                self._handle_report(entry, report)
            if self._supervisor.closed:
                monitor.on_disconnect()
        engine.clock.read()
        now_ns = engine.clock.elapsed_ns
        if monitor.is_done:
            while entry.gpu is not None and not entry.gpu.finish(engine.clock.source):
                # The supervisor's closed socket would end the scheduler's `wait` at once.
                engine.clock.source.sleep(FINAL_READING_POLL_S)
                engine.end_epoch()
            if self._calls is not None and self._calls.last_replies.defer(entry, lambda: None):
                self._calls.last_replies.wait(self.on_last_replies, self.skips_last_replies)
            engine.end(entry, monitor.exit_status(), now_ns)
            return
        if entry.gpu is not None:
            self._bill_gpus(entry, entry.gpu, now_ns)
        if self._deadline_ns is not None and now_ns >= self._deadline_ns:
            monitor.terminate(run_timeout(self._scheduler.entry.call_status.held_ns), now_ns)
        warn_of_default_budget(entry, self._engine.journal, now_ns)
        if status := stop_status(entry, now_ns):
            monitor.terminate(status, now_ns)
        monitor.tick(now_ns)
        self._send_signals()

    def _bill_gpus(self, entry: ProcessEntry, gpu: GpuCharges, now_ns: int) -> None:
        """Ends epochs on time, because the supervisor rarely reports a command that uses no CPU."""
        scheduler = self._scheduler
        if now_ns >= scheduler.epoch_end_ns:
            scheduler.charge(scheduler.slot.cpu_ns, scheduler.slot.memory_bytes, 0)
            self._check_funds(entry)
            self.send_ceiling()
        if gpu.cut_off is not None:
            self.monitor.cut_off(gpu.cut_off, now_ns)

    def _handle_report(self, entry: ProcessEntry, report: tuple[object, ...]) -> None:
        self.monitor.on_report(report)
        self._scheduler.record_erasure(self._supervisor.erasure)
        match report:
            case ("used", int(cpu_ns), int(memory_bytes), int(), int(supervisor_ns)):
                self._scheduler.charge(cpu_ns, memory_bytes, supervisor_ns)
                self._check_funds(entry)
                self._send_signals()
                self.send_ceiling()
                if entry.calls is not None:
                    entry.calls.prepare(self._engine.clock.elapsed_ns)
            case ("gone", int(), int(cpu_ns), int(), int(supervisor_ns)):
                self._scheduler.charge(cpu_ns, 0, supervisor_ns)
            case ("limit", "memory", int(memory_bytes)):
                # The last periodic sample can be far below the peak.
                slot = self._scheduler.slot
                slot.memory_bytes_max = max(slot.memory_bytes_max, memory_bytes)
            case ("stopped",):
                self.on_suspend()
                self._engine.clock.read()
            case _:
                pass

    def _check_funds(self, entry: ProcessEntry) -> None:
        """Stops the command if its budget is nearly spent, or if it cannot pay for its memory."""
        scheduler, monitor = self._scheduler, self.monitor
        now_ns = self._engine.clock.elapsed_ns
        if scheduler.has_power_cap:
            if scheduler.owes_rent():
                monitor.cut_off(out_of_funds("ran out of credits for memory rent"), now_ns)
            return
        budget, balance = entry.funds.full_credits, scheduler.balance
        if balance - entry.bill.gpu_owed_uj <= (reserve := entry.funds.shutdown_reserve(budget)):
            monitor.terminate(budget_used(budget, reserve), now_ns)
        if scheduler.is_spent:
            held = f" except {format_energy(balance)} reserved for sub-budgets" if balance else ""
            status = out_of_funds(f"used all of its {format_energy(budget)} budget{held}")
            monitor.cut_off(status, now_ns)

    def _send_signals(self) -> None:
        self._supervisor.signal_tree(self.monitor.take_signals())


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
        "failed to start the command's supervisor process",
        code="MX1901",
        hint=f"run `{' '.join(supervisor.argv)}` to see the error",
    )
