"""Pauses, resumes and measures a baseline guest's OS process."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from typing import TYPE_CHECKING

from maxwell.energy import ProcessCpuClock
from maxwell.lab.guest_report_buffer import FLUSH
from maxwell.runtimes.command.process_tree import stat_fields

if TYPE_CHECKING:
    from maxwell.lab.experiment_workload import GuestSpec


class Worker:
    """A handle to a baseline guest process, which is initially stopped.

    Args:
        pid: a child of the fork server (zygote). The child is not reaped during the experiment.
        read_fd: non-blocking read end of the guest's result pipe.
    """

    def __init__(self, spec: GuestSpec, pid: int, read_fd: int) -> None:
        self.spec = spec
        self.pid = pid
        self.read_fd = read_fd
        self.outcome = "survived"
        self._clock = ProcessCpuClock(pid)
        self.startup_ns = 0
        """CPU time that the process used before `reset_clock` was called."""

    def reset_clock(self) -> None:
        """Counts the CPU time so far as start-up, which `cpu_ns` then excludes."""
        self.startup_ns = self._clock.read()

    def cpu_ns(self) -> int:
        """Returns the process's CPU time since `reset_clock` was called."""
        return self._clock.read() - self.startup_ns

    def pause(self) -> None:
        """Pauses the process with SIGSTOP."""
        self._signal(signal.SIGSTOP)

    def resume(self) -> None:
        """Resumes the process with SIGCONT."""
        self._signal(signal.SIGCONT)

    def flush(self) -> None:
        """Tells the process to flush its results and stop. Poll `state` for completion."""
        # Resume first. Otherwise SIGCONT could undo the stop that follows the flush.
        self.resume()
        self._signal(FLUSH)

    def state(self) -> str:
        """Returns the procfs state code, e.g. `T` (stopped), `Z` (zombie) or `X` (gone)."""
        fields = stat_fields(self.pid)
        return fields[0].decode() if fields else "X"

    def _signal(self, number: signal.Signals) -> None:
        with suppress(ProcessLookupError):
            os.kill(self.pid, number)
