"""The lifecycle of one command as a state machine without I/O.

The inputs are supervisor reports, stop requests and the current time. The outputs are the signals
to send and the exit status.
"""

from __future__ import annotations

import os
import signal
from typing import TYPE_CHECKING, Final

from maxwell.engine.core.process_state import ExitStatus
from maxwell.engine.core.spending_limits import GRACE_NS
from maxwell.errors import GuestError, InternalError, MaxwellError, ModuleError
from maxwell.executor.exit_status import classify_exit
from maxwell.units import format_bytes

if TYPE_CHECKING:
    from maxwell.executor.supervisor_protocol import Message
    from maxwell.records.states import Outcome

SIGNAL_EXIT_BASE: Final = 128
"""Offset that shells add to a fatal signal's number to form the exit code."""


class CommandMonitor:
    """Decides when a command is signalled and how its exit is reported.

    The first recorded stop cause sets the outcome, and limits that are exceeded after the main
    process exits are ignored. For a command scheduled by a cell (a per-core worker process), a
    kill request or an exceeded resource limit overrides any earlier cause.

    Args:
        memory_max_bytes: the command's memory limit, for the exit reason.
        on_cell: whether a cell schedules the command. Some exit reasons and codes differ from a
            standalone command's; the differences are part of the report format.

    Attributes:
        returncode: the main process's exit code or negated signal number, once it has exited.
        is_done: whether `exit_status` is available.
        kill_at_ns: the end of the grace period, while one is running.
        orphan_count: the number of processes that outlived the main process and were terminated.
        exec_errno: the error number if the program could not be executed.
    """

    grace_ns = GRACE_NS

    def __init__(self, memory_max_bytes: int, *, on_cell: bool) -> None:
        self._memory_max_bytes = memory_max_bytes
        self._on_cell = on_cell
        self._cause: ExitStatus | None = None
        self._signals: list[int] = []
        self._warnings: list[str] = []
        self._stop_requested = False
        self.returncode: int | None = None
        self.is_done = False
        self.kill_at_ns: int | None = None
        self.orphan_count = 0
        self.exec_errno: int | None = None

    # Inputs.

    def on_report(self, report: Message) -> None:
        """Applies a report from the supervisor."""
        match report:
            case ("limit", "memory", int(size)):
                limit = format_bytes(self._memory_max_bytes)
                reason = f"it held {format_bytes(size)}, its limit is {limit}"
                if self._on_cell:
                    reason = f"it had {size:,} bytes of memory"
                self._on_limit("out_of_memory", reason)
            case ("limit", "processes", int(count)):
                self._on_limit("killed", f"it had {count:,} processes")
            case ("survivors", int(count)):
                subject = "a process" if count == 1 else f"{count} processes"
                self._warnings.append(f"{subject} of another user could not be ended")
            case ("ended", int(returncode)):
                self.returncode = returncode
            case ("gone", int(returncode), int(), int(orphan_count), int()):
                self.returncode, self.orphan_count, self.is_done = returncode, orphan_count, True
            case ("failed", int(errno)):
                self.exec_errno = errno
                if self._on_cell:
                    self.abort(start_failure(OSError(errno, os.strerror(errno))))
                else:
                    self.abort(ExitStatus(outcome="lost", reason="it could not be executed"))
            case ("ready" | "started" | "used" | "stopped", *_):
                pass  # These reports concern scheduling, not the exit.
            case _:
                raise InternalError(f"unexpected supervisor report: {report!r}")

    def _on_limit(self, outcome: Outcome, reason: str) -> None:
        """Records an exceeded limit. The supervisor kills the tree itself."""
        if self._on_cell:
            self.abort(ExitStatus(outcome=outcome, reason=reason))
        else:
            self._set_cause(outcome, reason)

    def on_disconnect(self) -> None:
        """Records that the supervisor has closed its report pipe."""
        lost = ExitStatus(outcome="lost", reason="its keeper was ended from outside")
        self.abort(lost if self._on_cell else self._cause or lost)

    def tick(self, now_ns: int) -> None:
        """Queues SIGKILL if the grace period has expired."""
        if self.kill_at_ns is not None and now_ns >= self.kill_at_ns:
            self.kill_at_ns = None
            self._signals.append(signal.SIGKILL)

    def terminate(self, outcome: Outcome, reason: str, now_ns: int) -> None:
        """Queues SIGTERM and starts the grace period, unless the command is already exiting."""
        if not self.is_running:
            return
        self._set_cause(outcome, reason)
        self.kill_at_ns = now_ns + self.grace_ns
        self._signals.append(signal.SIGTERM)
        if not self._on_cell:
            # Stopped processes must resume to handle SIGTERM. A cell resumes its own trees.
            self._signals.append(signal.SIGCONT)

    def kill(self, outcome: Outcome, reason: str) -> None:
        """Queues SIGKILL."""
        self._set_cause(outcome, reason)
        self._signals.append(signal.SIGKILL)

    def request_stop(self, reason: str, now_ns: int) -> None:
        """Handles a kill request: gracefully the first time, forcibly the second."""
        killed = ExitStatus(outcome="killed", reason=reason)
        if self._stop_requested or self.returncode is not None or self.is_done:
            self.abort(killed)
        else:
            self.terminate("killed", reason, now_ns)
            self._stop_requested, self._cause = True, killed

    def abort(self, status: ExitStatus) -> None:
        """Sets the final exit status now. The caller must kill any remaining processes."""
        if not self.is_done:
            self._cause, self.is_done = status, True

    def _set_cause(self, outcome: Outcome, reason: str) -> None:
        """Records why the command stops. The first outcome wins, but its reason can be updated."""
        if self.returncode is None and (self._cause is None or self._cause.outcome == outcome):
            self._cause = ExitStatus(outcome=outcome, reason=reason)

    # Outputs.

    @property
    def is_running(self) -> bool:
        """Whether the main process is running and has not been asked to stop."""
        return self._cause is None and self.returncode is None

    @property
    def was_interrupted(self) -> bool:
        """Whether SIGINT ended the command before Maxwell tried to stop it."""
        return self._cause is None and self.returncode == -signal.SIGINT

    def take_signals(self) -> list[int]:
        """Returns and clears the signals to send to the whole tree."""
        signals, self._signals = self._signals, []
        return signals

    def take_warnings(self) -> list[str]:
        warnings, self._warnings = self._warnings, []
        return warnings

    def exit_status(self) -> ExitStatus:
        """Returns how the command ended. Requires `is_done`."""
        if self._cause is not None:
            return self._cause
        assert self.returncode is not None
        outcome, reason, code = classify_exit(self.returncode)
        if self._on_cell and self.returncode < 0:
            code = SIGNAL_EXIT_BASE - self.returncode
        return ExitStatus(outcome=outcome, reason=reason, exit_code=code)


def start_failure(error: OSError | MaxwellError) -> ExitStatus:
    """Converts a startup error to an exit status with the shell's conventional code."""
    if isinstance(error, MaxwellError):
        why, code = error.message, error.exit_code
    else:
        what = f": {error.filename}" if error.filename else ""
        why = f"{error.strerror}{what}"
        is_missing = isinstance(error, FileNotFoundError)
        code = ModuleError.exit_code if is_missing else GuestError.exit_code
    return ExitStatus(outcome="trapped", reason=f"could not start: {why}", exit_code=code)
