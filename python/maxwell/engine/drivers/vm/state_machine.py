"""Extends a command's state machine with the reports of a VM's runner."""

from __future__ import annotations

import signal
from typing import TYPE_CHECKING, Final, Literal

from maxwell.engine.core.process_state import ExitStatus
from maxwell.engine.drivers.process.state_machine import CommandMonitor
from maxwell.errors import VmError
from maxwell.units import format_bytes

if TYPE_CHECKING:
    from maxwell.errors import MaxwellError
    from maxwell.executor.supervisor_protocol import Message

VM_GRACE_NS: Final = 10_000_000_000
"""Time between SIGTERM and SIGKILL. The guest may have to resume, and to copy its files back."""
RUNNER_FAILURE: Final = 125
"""The runner's exit code after it has reported a failure, other than the guest's `exec`."""
WARNINGS_MAX: Final = 20
"""Maximum number of runner warnings to retain."""

Phase = Literal["starting", "running", "suspending", "suspended", "resuming"]


class VmMonitor(CommandMonitor):
    """Tracks whether a VM is in memory, and turns its runner's reports into an exit status.

    Attributes:
        phase: the caller sets `suspending` and `resuming` when it sends the request.
        has_run: whether the guest may have executed under this runner.
    """

    grace_ns = VM_GRACE_NS

    def __init__(self, memory_max_bytes: int, *, on_cell: bool) -> None:
        super().__init__(memory_max_bytes, on_cell=on_cell)
        self.phase: Phase = "starting"
        self.has_run = False
        self._failure: VmError | None = None
        self._seen_warnings: set[str] = set()

    def on_report(self, report: Message) -> None:
        match report:
            case ("vm", "running") | ("vm", "suspend_failed", str()):
                self.phase, self.has_run = "running", True
            case ("vm", "suspended", int()):
                self.phase = "suspended"
            case ("vm", "warning", str(text)):
                self.warn(text)
            case ("vm", "out_of_memory"):
                limit = format_bytes(self._memory_max_bytes)
                reason = f"it exceeded its memory limit of {limit}"
                self._set_status(ExitStatus("out_of_memory", "memory_max", reason))
            case ("vm", "failed", str(code), str(message), hint):
                self._failure = VmError(message, code=code)
                if isinstance(hint, str) and hint:
                    self.warn(hint)
                if self._status is not None:
                    self.warn(f"{message} ({code})")
            case _:
                super().on_report(report)

    def warn(self, text: str) -> None:
        """Records a warning, unless it is a duplicate."""
        if text not in self._seen_warnings and len(self._seen_warnings) < WARNINGS_MAX:
            self._seen_warnings.add(text)
            self._warnings.append(text)

    def stop_now(self) -> None:
        """Skips the grace period of a VM that was asked to stop."""
        if self._status is not None:
            self.abort(self._status)

    def take_signals(self) -> list[int]:
        """Returns the signals to send. SIGTERM waits until the guest is back in memory."""
        if self.phase in {"starting", "running"} or signal.SIGKILL in self._signals:
            return super().take_signals()
        return []

    def exit_status(self) -> ExitStatus:
        failure = self._failure
        if failure is None or self._status is not None:
            return super().exit_status()
        if self.phase in {"resuming", "suspended"}:
            if not self.has_run:
                return restore_failure(failure)
            reason = f"could not resume from disk: {failure.message} ({failure.code})"
            return ExitStatus("lost", "vm_failed", reason)
        if self.returncode in {126, 127}:
            reason = f"could not start: {failure.message}"
            return ExitStatus("trapped", "start_failed", reason, self.returncode)
        reason = f"{failure.message} ({failure.code})"
        return ExitStatus("trapped", "vm_failed", reason, RUNNER_FAILURE)


def restore_failure(error: OSError | MaxwellError) -> ExitStatus:
    """Returns the status of a VM whose state is lost, to which every restart policy applies."""
    if isinstance(error, OSError):
        why = f"{error.strerror}: {error.filename}" if error.filename else error.strerror
    else:
        why = f"{error.message} ({error.code})"
    return ExitStatus("lost", "restore_failed", f"could not restore its checkpoint: {why}")
