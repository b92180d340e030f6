"""Supervisors that run scripts for the real process driver; see `supervisor_protocol`."""

import os
import signal
from pathlib import Path

from maxwell.engine.drivers.process.crash_records import create_record
from maxwell.runtimes.command.handle import Erasure
from maxwell.runtimes.command.usage_file import append_usage, usage_path

START_S = 0.003
NO_PID = 1 << 30
"""Above Linux's limit, so that the driver finds no real process."""


class ScriptedSupervisor:
    """Implements `ForkedSupervisor`."""

    cgroup = None
    erasure = Erasure()
    is_asleep = False
    own_cpu_ns = 0
    memory_bytes = 0
    output_stream = 1
    report_delay_s = 0
    """How late the engine gets each report, as on an overloaded machine."""

    def __init__(self, node, cwd, stdin):
        self._node, self.cwd = node, Path(cwd)
        size = os.fstat(stdin).st_size
        self.stdin = os.read(stdin, size) if size else b""
        self._event = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._reports = []
        self._delayed = []
        self._is_gone = False
        self.attempt = None
        self.closed = self.has_signal = self.is_in_grace_period = False

    @property
    def cpu_ns(self):
        return 0 if self.attempt is None else self.attempt.cpu_ns

    def fileno(self):
        return self._event

    def prepare(self, argv, *, environ, **_):
        self.argv, self._environ = argv, environ
        self._node.cells.process.call_later(START_S, self._report, ("ready", NO_PID, "cgroup"))

    def tree_settings(self, main, *, core_pj_per_ns):
        return {"supervisor": self}

    def allow(self, ceiling_ns, notice_ns):
        self.attempt = self._node.begin(self.argv[1], self._environ, self)
        self.attempt.supervisor = self
        self._node.world.audit.on_directory(self.attempt, self.cwd)
        self._report(("started",))

    def call(self, call):
        self._node.gateway.call(self._environ, self, call)

    def weigh(self, memory_bytes):
        self.memory_bytes = memory_bytes
        self._report(("used", self.cpu_ns, memory_bytes, 0, 0))

    def append(self, path, text):
        path = path.format_map(self._environ)
        with (self.cwd / path).open("a") as file:
            file.write(text)
        self.attempt.files[path] = text

    def has_command_exited(self):
        return self._is_gone

    def wake(self):
        """Does nothing, because this supervisor takes no samples."""

    def signal_tree(self, numbers):
        for number in numbers:
            if number == signal.SIGKILL:
                self.kill()
            elif number == signal.SIGTERM:
                self.is_in_grace_period = True
                self.has_signal = not (self._is_gone or self.attempt.job.script.ignores_sigterm)

    def handle_signal(self):
        """Exits if SIGTERM is pending, and returns whether it was. A frozen program cannot."""
        has_signal = self.has_signal
        if has_signal:
            self.exit(-signal.SIGTERM)
        return has_signal

    def kill(self):
        self.exit(-signal.SIGKILL)

    def kill_for_memory(self):
        self.attempt.lacked_memory = True
        self._report(("host_oom",))
        self.kill()

    def exceed_memory_limit(self, memory_bytes):
        self._report(("limit", "memory", memory_bytes))
        self.kill()

    def exit(self, returncode, output=b""):
        self.memory_bytes = 0
        if self._is_gone:
            return
        if self.attempt is not None:
            self._node.end(self.attempt, f"exit code {returncode}")
        if output:
            self._report(("output", self.output_stream, output))
        self._report(("ended", returncode))
        self._report(("gone", returncode, self.cpu_ns, 0, 0))
        self._is_gone, self.has_signal = True, False

    def crash(self):
        """Dies with its program, and without a last report."""
        if not self._is_gone:
            self._node.end(self.attempt, "its supervisor was killed")
            self._report(None)
            self._is_gone = True

    def read(self):
        os.eventfd_read(self._event)
        reports, self._reports = self._reports, []
        self.closed = self._is_gone and not self._delayed
        return [report for report in reports if report is not None]

    def close(self, timeout_s=None, on_report=lambda _: None):
        if self._event >= 0:
            self.kill()
            while self._delayed:
                self._send_oldest()
            for report in self.read() if self._reports else ():
                on_report(report)
            os.close(self._event)
            self._event = -1
        return True

    def _report(self, report):
        if self._is_gone:
            return
        self._delayed.append(report)
        if self.report_delay_s:
            self._node.cells.process.call_later(self.report_delay_s, self._send_oldest)
        else:
            self._send_oldest()

    def _send_oldest(self):
        if self._delayed:
            self._reports.append(self._delayed.pop(0))
            os.eventfd_write(self._event, 1)
            daemon = self._node.daemon
            self._node.wake(daemon and daemon.engine.drivers["process"].poll_fd)


class ScriptedForkClient:
    """Implements `ForkClient`."""

    reaped_ns = 0

    def __init__(self, node, usage_prefix):
        self._node, self._usage_prefix = node, usage_prefix

    def spawn(self, cwd, stdin, locks=(), shared_pid=0):
        supervisor = ScriptedSupervisor(self._node, cwd, stdin)
        self._node.supervisors.append(supervisor)
        return supervisor

    def close(self):
        """Does nothing, because the driver closes each supervisor."""


def outlive_cells(supervisor, usage_prefix, power_mw, gap_ns):
    """Lets a command compute for `gap_ns` after a crash, and leaves its record for recovery."""
    attempt = supervisor.attempt
    if attempt is not None and attempt.slot is not None and attempt.is_running:
        gap_ns = min(gap_ns, attempt.slot.purse * 10**6 // power_mw)
        attempt.cpu_ns += gap_ns if attempt.wants_cpu else 0
        path = usage_path(usage_prefix, attempt.pid)
        create_record(path, attempt.pid, power_mw, None)
        append_usage(path, attempt.cpu_ns)
