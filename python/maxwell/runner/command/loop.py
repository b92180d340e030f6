"""The event loop for a standalone command.

The loop charges the usage that the supervisor reports, updates the CPU time ceiling, and terminates
the command when it reaches a limit.
"""

from __future__ import annotations

import select
import signal
import time
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from maxwell.engine.core.job_limits import GRACE_NS, SHUTDOWN_DIVISOR, stop_reason
from maxwell.engine.core.process import ExitStatus
from maxwell.errors import InternalError
from maxwell.executor.status import classify_exit
from maxwell.units import format_bytes, format_energy

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable

    from maxwell.config import FleetConfig
    from maxwell.engine.core.call_account import CallAccount
    from maxwell.executor.handle import SupervisorHandle
    from maxwell.executor.protocol import Message
    from maxwell.records.run import RunRecord
    from maxwell.records.states import Outcome
    from maxwell.runner.command.account import CommandAccount


class CommandLoop:
    """Bills one command and enforces its limits until it exits.

    Args:
        fleet: the result of `command_fleet`.
        supervisor: a supervisor that has reported ready.
        account: the command's account, with its model gateway (if any) open.
        on_stop: called when the command is suspended, as by Ctrl-Z; returns on resume.
        cancelled: kills the command within 0.1 s when set.

    Attributes:
        status: the exit code or negated signal number.
        left: the number of leftover processes that were terminated.
        failed: the errno, if the command could not be executed.
    """

    def __init__(
        self,
        fleet: FleetConfig,
        supervisor: SupervisorHandle,
        account: CommandAccount,
        *,
        on_stop: Callable[[], None] | None = None,
        cancelled: threading.Event | None = None,
    ) -> None:
        self._node = fleet.node
        self._process = fleet.processes[0]
        self._supervisor = supervisor
        self._journal = account.journal
        self._on_stop = on_stop
        self._cancelled = cancelled
        self._calls = account.entry.calls
        self._account = account
        self._ending: tuple[Outcome, str] | None = None
        self._kill_at_ns: int | None = None
        self.status: int | None = None
        self.left = 0
        self.failed: int | None = None

    def run(self) -> RunRecord:
        """Starts the command, bills it until it exits, and returns the run record.

        Raises:
            InternalError: an invariant failed. Closing the supervisor handle kills the tree.
        """
        started_at = datetime.now(UTC).isoformat(timespec="seconds")
        self._start_ns = time.monotonic_ns()
        self._account.open()
        self._allow()
        poller = select.poll()
        poller.register(self._supervisor, select.POLLIN)
        if self._calls is not None:
            poller.register(self._calls.gateway, select.POLLIN)
        gone = False
        while not gone:
            ready = [descriptor for descriptor, _ in poller.poll(self._timeout_ms())]
            if self._calls is not None and self._calls.gateway.fileno() in ready:
                self._serve_calls(self._calls)
            if self._supervisor.fileno() in ready:
                for report in self._supervisor.read():
                    gone = self._handle_report(report) or gone
                if self._supervisor.closed and not gone:
                    self._ending = self._ending or ("lost", "its keeper was ended from outside")
                    gone = True
            self._check_deadlines()
        self._account.close(self._exit_status(), self.left)
        interrupted = self._ending is None and self.status == -signal.SIGINT
        return self._account.record(started_at, interrupted=interrupted)

    # Event handling.

    def _now_ns(self) -> int:
        """Updates the account's clock and returns the elapsed time."""
        self._account.now_ns = time.monotonic_ns() - self._start_ns
        return self._account.now_ns

    def _timeout_ms(self) -> int | None:
        """Returns the poll timeout until the next deadline, if there is one."""
        now_ns = self._account.now_ns
        marks = (self._kill_at_ns, self._node.duration_ns)
        times = [t for t in marks if t is not None and t > now_ns]
        return -(-(min(times) - now_ns) // 1_000_000) if times else None

    def _handle_report(self, report: Message) -> bool:
        """Handles a supervisor report; returns whether it is the last."""
        match report:
            case ("used", int(cpu_ns), int(memory_bytes), int(), int(keeper_ns)):
                self._charge(cpu_ns, memory_bytes, keeper_ns)
                self._allow()
                if self._calls is not None:
                    self._calls.prepare(self._account.now_ns)
            case ("limit", "memory", int(size)):
                limit = format_bytes(self._process.memory_max_bytes)
                self._end("out_of_memory", f"it held {format_bytes(size)}, its limit is {limit}")
            case ("limit", "processes", int(count)):
                self._end("killed", f"it had {count:,} processes")
            case ("survivors", int(count)):
                whose = "a process" if count == 1 else f"{count} processes"
                self._journal.warn(
                    self._account.now_ns, f"{whose} of another user could not be ended"
                )
            case ("stopped",):
                if self._on_stop is not None:
                    self._on_stop()
            case ("ended", int(status)):
                self.status = status
            case ("gone", int(status), int(cpu_ns), int(left), int(keeper_ns)):
                self.status, self.left = status, left
                self._charge(cpu_ns, 0, keeper_ns)
                return True
            case ("started",):
                pass
            case ("failed", int(code)):
                self.failed = code
                self._end("lost", "it could not be executed")
                return True
            case _:
                raise InternalError(f"a keeper says {report!r}")
        return False

    def _charge(self, cpu_ns: int, memory_bytes: int, keeper_ns: int) -> None:
        """Charges usage and terminates the command if it cannot pay."""
        self._now_ns()
        account = self._account
        account.charge(cpu_ns, memory_bytes, keeper_ns)
        if self._node.power_mw is not None:
            if account.owes_rent():
                self._end("bankrupt", "the purse could not pay its rent")
                self._supervisor.kill()
            return
        budget = account.entry.funds_credits
        if account.left <= budget // SHUTDOWN_DIVISOR:
            self._terminate(
                "bankrupt", f"a tenth of its budget of {format_energy(budget)} was left"
            )
        if account.is_spent:
            parts = (
                f", but for {format_energy(account.left)} of its helpers" if account.left else ""
            )
            self._end("bankrupt", f"its budget of {format_energy(budget)} is spent{parts}")
            self._supervisor.kill()

    def _allow(self) -> None:
        """Sends the affordable CPU time ceiling to the supervisor."""
        self._supervisor.allow(*self._account.ceilings_ns())

    def _serve_calls(self, calls: CallAccount) -> None:
        """Processes the gateway's reservations and settlements."""
        self._now_ns()
        calls.gateway.poll()
        if self.status is None:
            self._allow()

    def _check_deadlines(self) -> None:
        now_ns = self._now_ns()
        if self._cancelled is not None and self._cancelled.is_set() and self.status is None:
            self._end("killed", "it was cancelled")
            self._supervisor.kill()
        duration = self._node.duration_ns
        if duration is not None and now_ns >= duration:
            self._terminate("deadline", "the run's duration is over")
        if reason := stop_reason(self._account.entry, now_ns):
            self._terminate("bankrupt", reason)
        if self._kill_at_ns is not None and now_ns >= self._kill_at_ns:
            self._kill_at_ns = None
            self._supervisor.kill()

    def _terminate(self, outcome: Outcome, reason: str) -> None:
        """Sends SIGTERM to the tree and schedules SIGKILL. Later calls do nothing."""
        if self._ending is None and self.status is None:
            self._end(outcome, reason)
            self._kill_at_ns = self._account.now_ns + GRACE_NS
            self._supervisor.signal(signal.SIGTERM, everybody=True)
            # Stopped processes must resume to handle SIGTERM.
            self._supervisor.signal(signal.SIGCONT, everybody=True)

    def _end(self, outcome: Outcome, reason: str) -> None:
        """Records the exit reason. The first outcome wins, but its reason can be updated."""
        if self.status is None and (self._ending is None or self._ending[0] == outcome):
            self._ending = (outcome, reason)

    # Exit status.

    def _exit_status(self) -> ExitStatus:
        if self._ending is not None:
            outcome, reason = self._ending
            return ExitStatus(outcome=outcome, reason=reason)
        assert self.status is not None
        outcome, reason, code = classify_exit(self.status)
        return ExitStatus(outcome=outcome, reason=reason, exit_code=code)
