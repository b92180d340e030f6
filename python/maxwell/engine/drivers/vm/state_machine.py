"""Extends a command's state machine with the reports that `runtimes.vm.runner` lists."""

from __future__ import annotations

import signal
from typing import TYPE_CHECKING, Final, Literal

from maxwell.engine.drivers.process.state_machine import CommandMonitor
from maxwell.errors import VmError
from maxwell.records.exit_status import ExitStatus
from maxwell.units import NS_PER_S, format_bytes, format_energy

if TYPE_CHECKING:
    from maxwell.errors import MaxwellError
    from maxwell.runtimes.command.supervisor_protocol import Message

VM_GRACE_NS: Final = 10_000_000_000
"""Time between SIGTERM and SIGKILL in the guest, which may have to resume first."""
COPY_MINUTES_MAX: Final = 10
COPY_NS_MAX: Final = COPY_MINUTES_MAX * 60 * NS_PER_S
"""Time that a VM which was told to stop has to copy its files back, once its command has ended."""
RUNNER_FAILURE: Final = 125
"""The runner's exit code after it has reported a failure, other than the guest's `exec`."""
WARNINGS_MAX: Final = 20
"""Maximum number of runner warnings to retain."""
RESCHEDULED: Final = frozenset({"node_shutdown", "migrated", "reassigned"})
"""The causes after which the next boot or the cluster continues a job."""

Phase = Literal["starting", "running", "suspending", "suspended", "resuming"]


class VmMonitor(CommandMonitor):
    """Tracks whether a VM is in memory, and turns its runner's reports into an exit status.

    A stop has two stages. The command gets a grace period, and is then killed inside the guest. The
    VM is then *finishing*: it copies its files back until it is done or reaches a limit.
    `terminate` begins the first stage, `tick` or `cut_off` the second, and `_give_up` kills the VM.
    If the command has already exited, a stop skips the first stage; see `_late_status`.

    Attributes:
        is_finishing: whether the second stage has begun.
        missing: describes the files that the runner has yet to copy back.
        phase: the caller sets `suspending` and `resuming` when it sends the request.
        has_run: whether the guest may have executed under this runner.
    """

    grace_ns = VM_GRACE_NS

    def __init__(self, memory_max_bytes: int, *, on_cell: bool) -> None:
        super().__init__(memory_max_bytes, on_cell=on_cell)
        self.phase: Phase = "starting"
        self.has_run = False
        self.is_finishing = False
        self.missing = "any files that it changed"
        self._has_exited = False  # Whether the command in the guest has exited; the runner has not.
        self._was_warned = False  # Whether that command had been sent SIGTERM.
        self._is_saved = False  # Whether its files are on the host, or handed over in a checkpoint.
        self._needs_finish_request = False
        self._late_status: ExitStatus | None = None
        """A stop after the command's own exit. It applies only if the VM has to be killed."""
        self._interruption = ""  # Why the copying did not finish.
        self._failure: VmError | None = None
        self._seen_warnings: set[str] = set()

    def on_report(self, report: Message) -> None:
        match report:
            case ("vm", "running") | ("vm", "suspend_failed", str()):
                self.phase, self.has_run = "running", True
            case ("vm", "suspended", int()):
                self.phase = "suspended"
            case ("vm", "exited", *flags):
                # The runner ignores a request to suspend from now on.
                self.phase, self._has_exited = "running", True
                self._was_warned = "warned" in flags
            case ("vm", "missing", str(text)):
                self.missing = text
            case ("vm", "saved"):
                self._is_saved = True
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
                    self._interruption = f"{message} ({code})"
                    self.warn(self._interruption)
            case _:
                super().on_report(report)

    def warn(self, text: str) -> None:
        if text not in self._seen_warnings and len(self._seen_warnings) < WARNINGS_MAX:
            self._seen_warnings.add(text)
            self._warnings.append(text)

    @property
    def is_running(self) -> bool:
        return super().is_running and not self._has_exited

    @property
    def has_unsaved_files(self) -> bool:
        """Whether the guest may have changes that are neither on the host nor handed over."""
        return self.has_run and not self._is_saved

    def terminate(self, status: ExitStatus, now_ns: int) -> None:
        if not self._has_exited:
            super().terminate(status, now_ns)
        elif not self.is_finishing:
            if self._was_warned:  # A supervisor can warn before the engine knows why.
                self._set_status(status)
            self._late_status = status
            self._begin_finishing(now_ns)

    def cut_off(self, status: ExitStatus, now_ns: int) -> None:
        """Ends the grace period of a command that has no funds left."""
        self.terminate(status, now_ns)
        if not self.is_finishing:
            self._begin_finishing(now_ns)

    def tick(self, now_ns: int) -> None:
        if self.kill_at_ns is None:  # It is the deadline of the stop's present stage.
            return
        if not self.is_finishing:
            if self._has_exited or now_ns >= self.kill_at_ns:
                self._begin_finishing(now_ns)
        elif now_ns >= self.kill_at_ns:
            self._give_up(f"copying took more than {COPY_MINUTES_MAX} minutes")
        elif self._is_saved:  # Only unread output remains.
            self.kill_at_ns = min(self.kill_at_ns, now_ns + self.grace_ns)

    def check_overrun(self, overrun_uj: int, limit_uj: int) -> None:
        """Kills a finishing VM that has used up its overrun."""
        if overrun_uj > limit_uj:
            self._give_up(f"copying reached its overrun limit of {format_energy(limit_uj)}")

    def _begin_finishing(self, now_ns: int) -> None:
        # A reassigned job has lost its lease, so its worker never lets it run again.
        if self.phase == "starting" or (self._status and self._status.cause == "reassigned"):
            self._give_up("")
        else:
            self.is_finishing, self.kill_at_ns = True, now_ns + COPY_NS_MAX
            self._needs_finish_request = not self._has_exited

    def _give_up(self, why: str) -> None:
        self.kill_at_ns = None
        if self.returncode is None and (status := self._status or self._late_status):
            self._interruption = why
            self.kill(status)
            if self._on_cell:  # A tree that is frozen with cgroup v1 survives the signal.
                self.abort(status)

    def hand_over(self, status: ExitStatus | None = None) -> None:
        """Ends a VM whose checkpoint may resume elsewhere. Defaults to the stop's status."""
        if status := status or self._status:
            self._is_saved = status.cause in RESCHEDULED
            self.abort(status)

    def take_finish_request(self) -> bool:
        """Returns True once, when the runner has to be told to kill the command."""
        is_due = self._needs_finish_request and self.phase == "running"
        self._needs_finish_request &= not is_due
        return is_due

    def explain_loss(self, status: ExitStatus) -> str:
        """Returns why a VM that ended with `status` has unsaved files."""
        reason = f"killed ({status.reason})" if status.cause == "kill_requested" else status.reason
        return f"{reason}, and then {self._interruption}" if self._interruption else reason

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
        if self.returncode in {126, 127}:  # The guest could not execute or find the command.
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
