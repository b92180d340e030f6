"""The lifecycle of one command as a state machine without I/O.

The inputs are supervisor reports, stop requests and the current time. The outputs are the signals
to send and the exit status.
"""

from __future__ import annotations

import os
import signal
from typing import TYPE_CHECKING, Final

from maxwell.engine.core.driver import REFUSALS
from maxwell.engine.core.spending_limits import GRACE_NS
from maxwell.errors import GuestError, InternalError, MaxwellError, ModuleError
from maxwell.records.exit_status import ExitStatus
from maxwell.runtimes.command.exit_status import classify_exit
from maxwell.units import format_bytes

if TYPE_CHECKING:
    from maxwell.runtimes.command.supervisor_protocol import Message

SIGNAL_EXIT_BASE: Final = 128
"""Offset that shells add to a fatal signal's number to form the exit code."""
LAST_REPORT_TIMEOUT_NS: Final = 30_000_000_000
"""Far longer than a supervisor needs to clean up, unless its command has stopped it."""


class CommandMonitor:
    """Decides when a command is signalled and how its exit is reported.

    The first recorded stop cause sets the outcome, and limits that are exceeded after the main
    process exits are ignored. For a command scheduled by a cell (a per-core worker process), a
    kill request or an exceeded resource limit overrides any earlier cause.

    A command `is_running` until it exits by itself (`has_finished`) or a stop sets `_status`.
    `terminate` stops it with a grace period, `kill` without one, and `abort` also skips the wait
    for the supervisor's last report, `gone`. Either `gone` or `abort` sets `is_done`.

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
        self._status: ExitStatus | None = None  # Why Maxwell stops it; None if nothing has.
        self._signals: list[int] = []
        self._warnings: list[str] = []
        self._stop_requested = False
        self._is_exit_expected = False
        self._fallback: tuple[int, ExitStatus] | None = None  # See `await_last_report`.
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
                reason = f"used {format_bytes(size)} of memory (the limit is {limit})"
                self._on_limit(ExitStatus("out_of_memory", "memory_max", reason))
            case ("limit", "processes", int(count)):
                reason = f"exceeded the process limit with {count:,} processes"
                self._on_limit(ExitStatus("killed", "processes_max", reason))
            case ("host_oom",):
                self._warnings.append("the host ran out of memory, and killed a process of a job")
            case ("survivors", int(count)):
                subject = "a process" if count == 1 else f"{count} processes"
                self._warnings.append(f"failed to kill {subject} owned by another user")
            case ("ended", int(returncode)):  # The main process has; `gone` is the whole tree.
                self.returncode = returncode
            case ("gone", int(returncode), int(), int(orphan_count), int()):
                self.returncode, self.orphan_count, self.is_done = returncode, orphan_count, True
            case ("failed", int(errno)):
                self.exec_errno = errno
                if self._on_cell:
                    self.abort(start_failure(OSError(errno, os.strerror(errno))))
                else:
                    self.abort(ExitStatus("lost", "start_failed", "failed to execute the command"))
            case ("ready" | "started" | "used" | "stopped", *_):
                pass  # These reports concern scheduling, not the exit.
            case _:
                raise InternalError(f"unexpected supervisor report: {report!r}")

    def expect_exit(self) -> None:
        """Records that the main process has exited, although the supervisor has yet to say so."""
        self._is_exit_expected = True

    def _on_limit(self, status: ExitStatus) -> None:
        """Records an exceeded limit. The supervisor kills the tree itself."""
        if self._on_cell:
            self.abort(status)
        else:
            self._set_status(status)

    def on_disconnect(self) -> None:
        lost = ExitStatus("lost", "supervisor_lost", "its supervisor process was killed")
        self.abort(lost if self._on_cell else self._status or lost)

    def tick(self, now_ns: int) -> None:
        """Queues SIGKILL if the grace period has expired, and gives up on a stuck supervisor."""
        if self._fallback is not None and now_ns >= self._fallback[0]:
            self.abort(self._fallback[1])
        if self.kill_at_ns is not None and now_ns >= self.kill_at_ns:
            self.kill_at_ns = None
            self._signals.append(signal.SIGKILL)

    def terminate(self, status: ExitStatus, now_ns: int) -> None:
        """Queues SIGTERM and starts the grace period, unless the command is already exiting."""
        if not self.is_running:
            return
        self._set_status(status)
        self.kill_at_ns = now_ns + self.grace_ns
        self._signals.append(signal.SIGTERM)
        if not self._on_cell:
            # Stopped processes must resume to handle SIGTERM. A cell resumes its own trees.
            self._signals.append(signal.SIGCONT)

    def kill(self, status: ExitStatus) -> None:
        self._set_status(status)
        self._signals.append(signal.SIGKILL)

    def cut_off(self, status: ExitStatus, now_ns: int) -> None:
        """Ends a command that has no funds left."""
        del now_ns
        self.kill(status)

    def request_stop(self, status: ExitStatus, now_ns: int) -> None:
        """Handles a kill request: gracefully the first time, forcibly the second."""
        if self._stop_requested or self.returncode is not None or self.is_done:
            self.abort(status)
        else:
            self.terminate(status, now_ns)
            self._stop_requested, self._status = True, status

    def request_stop_unless_finished(self, status: ExitStatus, now_ns: int) -> None:
        """Like `request_stop`, but a command that has ended by itself keeps its exit status."""
        if self.has_finished:
            self.await_last_report(status, now_ns)
            if not self.is_done:  # Only its orphans are left.
                self._signals.append(signal.SIGKILL)
        elif self.is_running or self._status is not None or self._stop_requested:
            self.request_stop(status, now_ns)
        else:  # A VM is copying its files back.
            self._stop_requested = True
            self.terminate(status, now_ns)

    def await_last_report(self, status: ExitStatus, now_ns: int) -> None:
        """Keeps a finished command's own status, but has `tick` use `status` if `gone` is late."""
        if self._fallback is None:
            self._fallback = now_ns + LAST_REPORT_TIMEOUT_NS, status

    def abort(self, status: ExitStatus) -> None:
        """Sets the final exit status now. The caller must kill any remaining processes."""
        if not self.is_done:
            self._status, self.is_done = status, True

    def _set_status(self, status: ExitStatus) -> None:
        """Records why the command stops. The first outcome wins, but its cause can be updated."""
        if self.returncode is None and (
            self._status is None or self._status.outcome == status.outcome
        ):
            self._status = status

    # Outputs.

    @property
    def is_running(self) -> bool:
        """Whether the main process is running and has not been asked to stop."""
        return self._status is None and not self.has_finished

    @property
    def has_finished(self) -> bool:
        """Whether the main process has exited before anything tried to stop it."""
        return self._status is None and (self.returncode is not None or self._is_exit_expected)

    @property
    def was_interrupted(self) -> bool:
        """Whether SIGINT ended the command before Maxwell tried to stop it."""
        return self._status is None and self.returncode == -signal.SIGINT

    def take_signals(self) -> list[int]:
        """Returns and clears the signals to send to the whole tree."""
        signals, self._signals = self._signals, []
        return signals

    def take_warnings(self) -> list[str]:
        warnings, self._warnings = self._warnings, []
        return warnings

    def exit_status(self) -> ExitStatus:
        """Returns how the command ended. Requires `is_done`."""
        if self._status is not None:
            return self._status
        assert self.returncode is not None
        outcome, cause, reason, code = classify_exit(self.returncode)
        if self._on_cell and self.returncode < 0:
            code = SIGNAL_EXIT_BASE - self.returncode
        return ExitStatus(outcome, cause, reason, code)


def start_failure(error: OSError | MaxwellError) -> ExitStatus:
    """Converts a startup error to an exit status with the shell's conventional code."""
    if isinstance(error, MaxwellError):
        why, code = error.message, error.exit_code
        if error.code == "MX1062" and error.hint:  # The message does not name the remedy.
            why += f"; {error.hint}"
    else:
        what = f": {error.filename}" if error.filename else ""
        why = f"{error.strerror}{what}"
        if error.errno in REFUSALS:
            why += f", because of {REFUSALS[error.errno]}"
        is_missing = isinstance(error, FileNotFoundError)
        code = ModuleError.exit_code if is_missing else GuestError.exit_code
    return ExitStatus("trapped", "start_failed", f"could not start: {why}", code)
