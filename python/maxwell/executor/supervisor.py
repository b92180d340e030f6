"""The supervisor process, which starts, monitors and terminates a command's process tree.

`maxwell.executor.handle` starts the supervisor of a standalone command, and
`maxwell.executor.fork_server` starts the supervisor of a job. The supervisor needs no third-party
packages. It has its own process group to avoid terminal signals. A foreground command joins
Maxwell's process group, as it would under a shell.

The tree never outlives Maxwell. The supervisor kills the tree when the request pipe closes, or when
Maxwell or the watchdog (`run_watchdog`) exits. If the supervisor crashes, the watchdog or fork
server kills the tree. The tree is frozen at its CPU time limit even if Maxwell is unresponsive.
"""

from __future__ import annotations

import fcntl
import os
import resource
import select
import signal
import sys
import time
from contextlib import suppress
from itertools import islice
from termios import FIONREAD
from typing import TYPE_CHECKING, Final, NoReturn, cast

from maxwell.executor.cgroups import CgroupFactory
from maxwell.executor.erasure import ErasureMeter
from maxwell.executor.exec import become_subreaper, exec_command
from maxwell.executor.kill import kill_all
from maxwell.executor.memory_usage import (
    anonymous_bytes,
    is_host_overloaded,
    minor_faults,
    resident_bytes,
    sample_processes,
)
from maxwell.executor.process_tree import ProcessTree, descendants, is_alive
from maxwell.executor.supervisor_priority import lower_oom_score, raise_priority
from maxwell.executor.supervisor_protocol import CONFINED, MessageReader, send, send_all
from maxwell.executor.usage_file import append_usage
from maxwell.executor.watchdog import (
    COMMAND_SIGNALS,
    GroupSignalProbe,
    close_files_except,
    cpu_ns_of,
    open_pidfd,
    run_watchdog,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from maxwell.executor.cgroups import Cgroup
    from maxwell.executor.memory_usage import MemorySample
    from maxwell.executor.runner_link import RunnerLink
    from maxwell.executor.supervisor_protocol import Message

POLL_NS: Final = 100_000_000
"""The usage polling interval while the command is far from its CPU time limit."""
VM_POLL_NS: Final = 400_000_000
"""The same for a VM, whose guest enforces its own limits and returns memory only every 2 s."""
POLL_NS_MAX: Final = 1_000_000_000
"""The longest polling interval, for very large or idle trees."""
POLL_SHARE: Final = 100
"""Target ratio of the polling interval to the CPU time of one poll; 4 near the CPU time limit."""
POLL_NS_MIN: Final = 1_000_000
"""The shortest polling interval, which bounds how far each core can exceed the CPU time limit."""
POLL_NS_IDLE: Final = 16_000_000
"""The shortest polling interval while the tree is idle."""
MEMORY_SHARE: Final = 200
"""Ratio of the memory sampling interval to one sample's CPU time, which limits the overhead."""
ESTIMATE_PROCESSES_MAX: Final = 16
"""The number of processes that a memory estimate reads on an overloaded host."""
UNREPORTED_OWN_NS: Final = 2_000_000
"""The supervisor's CPU time after which it reports on a scheduled command that has not changed."""
UNREAD_BYTES_MAX: Final = 1_024
"""The backlog at which usage reports stop, long before a full pipe would block the supervisor."""
TERM_DELAY_NS: Final = 100_000_000
"""Delay between the command's exit and SIGTERM to its remaining descendants."""
KILL_DELAY_NS: Final = 5_000_000_000
"""Delay between SIGTERM and SIGKILL for remaining descendants."""


class Supervisor:
    """Supervises one command.

    Args:
        settings: the launch settings sent by `SupervisorHandle.prepare`.
        group: the command's cgroup, if any.
        requests: the pipe for requests from Maxwell.
        reports: the pipe for reports to Maxwell.
        owner_pidfds: pidfds of Maxwell and the watchdog.
        signal_probe: checks whether the command has already received a signal.
        mask: signals that were blocked at startup.
        spent_ns: CPU time used by the supervisor's startup.
        usage_path: the file for the command's final CPU time, in case the daemon has crashed.
    """

    def __init__(
        self,
        settings: Mapping[str, object],
        group: Cgroup | None,
        requests: MessageReader,
        reports: int,
        *,
        owner_pidfds: Sequence[int],
        signal_probe: GroupSignalProbe | None = None,
        mask: Collection[int] = (),
        spent_ns: int = 0,
        usage_path: str = "",
    ) -> None:
        self._usage_path = usage_path
        self._settings = settings
        self._requests = requests
        self._reports = reports
        self._owner_pidfds = [descriptor for descriptor in owner_pidfds if descriptor >= 0]
        self._signal_probe = signal_probe
        self._mask = mask
        self._startup_ns = spent_ns
        _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
        inherited = min(cast("int", settings["files_max"]), files_max)  # `prlimit` can lower it.
        resource.setrlimit(resource.RLIMIT_NOFILE, (inherited, files_max))
        self._memory_max = cast("int | None", settings["memory_max"])
        self._processes_max = cast("int", settings["processes_max"])
        self._is_scheduled = bool(settings["is_held"])
        self._tree: Cgroup | ProcessTree = group or ProcessTree()
        self._command_pid = 0
        self._sandbox_pids: frozenset[int] = frozenset()
        self._status: int | None = None
        self._has_children = True
        self._is_orphaned = False
        self._ceiling_ns = 0
        self._notice_ns = 0
        self._frozen = False
        self._cpu_ns = 0
        self._memory_bytes = 0
        self._memory_due_ns = 0
        self._runner = None if settings["runner_spec"] is None else _open_runner_link()
        self._erasure = ErasureMeter() if self._runner is None else self._runner.erasure
        self._saw_exit = False
        """Whether a memory sample has found the main process without an address space."""
        self._created_ns = time.monotonic_ns()
        self._kernel_limit: int | None = None
        """The memory limit if the kernel enforces it; `_memory_max` is then None."""
        self._processes = 0
        self._is_realtime = False
        self._orphan_count = 0
        self._term_at_ns = 0
        self._kill_at_ns = 0
        self._is_terminating = False
        self._survivors = 0
        self._report_acked = True
        self._reported_ns = 0
        self._reported_usage: tuple[int, ...] = ()
        self._reported_own_ns = 0
        self._next_sample_ns = 0
        self._sample_cost_ns = 0
        self._min_interval_ns = POLL_NS_MIN
        self._base_interval_ns = POLL_NS if self._runner is None else VM_POLL_NS
        self._interval_ns = self._base_interval_ns
        self._cores = len(os.sched_getaffinity(0))

    def run(self) -> None:
        """Runs the command until it and all of its descendants have exited."""
        become_subreaper()
        self._wakeup_reader, self._wakeup_writer = open_wakeup_pipe()
        if not self._start():
            self._tree.remove()
            return
        poller = select.poll()
        probe = self._signal_probe
        if probe is not None:
            poller.register(probe, select.POLLIN)
        if self._runner is not None:
            poller.register(self._runner, select.POLLIN)
        for descriptor in (self._requests.fileno(), self._wakeup_reader, *self._owner_pidfds):
            poller.register(descriptor, select.POLLIN)
        while not self._is_finished():
            wait_ns = max(0, self._next_sample_ns - time.monotonic_ns())
            ready = dict(poller.poll(-(-wait_ns // 1_000_000))).keys()
            if self._requests.fileno() in ready:
                for request in self._requests.read():
                    self._handle_request(request)
            if probe is not None and probe.fileno() in ready:
                number, delivered = probe.read()
                if self._status is None and not delivered:
                    self._signal(number, [self._command_pid])
            if self._runner is not None and self._runner.fileno() in ready:
                self._relay_runner_reports()
                if self._runner.is_closed:
                    poller.unregister(self._runner)
            if self._wakeup_reader in ready:
                with suppress(BlockingIOError):
                    os.read(self._wakeup_reader, 4_096)
            if self._requests.closed or not ready.isdisjoint(self._owner_pidfds):
                self._is_orphaned = True  # Maxwell or the watchdog has exited.
                self._save_usage()  # A service manager may kill this process at any moment.
                self._kill()
            self._reap()
            if self._is_scheduled and self._is_finished():
                break
            if time.monotonic_ns() >= self._next_sample_ns or self._kill_at_ns:
                self._sample()
        self._save_usage()
        self._erasure.finish(self._tree.memory)
        self._tree.remove()
        if self._survivors:
            self._report("survivors", self._survivors)
        if self._is_orphaned:
            self._report_usage()
        else:
            status = -signal.SIGKILL if self._status is None else self._status
            self._report_with_erasure(
                "gone", int(status), self._cpu_ns, self._orphan_count, self._own_cpu_ns()
            )

    def _start(self) -> bool:
        """Starts the command on Maxwell's first request; returns whether it started."""
        try:
            entered, start, failed = os.pipe(), os.pipe(), os.pipe()
            pid = os.fork()
        except OSError as error:
            self._report("failed", error.errno)
            return False
        if pid == 0:
            pipes = (entered[1], start[0], failed[1])
            exec_command(self._settings, self._tree, self._mask, pipes, self._runner)
        for descriptor in (entered[1], start[0], failed[1]):
            os.close(descriptor)
        # Setup after the fork overlaps with the child's, and causes fewer copy-on-write faults.
        keep_open = {
            self._requests.fileno(),
            self._reports,
            self._wakeup_reader,
            self._wakeup_writer,
            *self._owner_pidfds,
        }
        if self._signal_probe is not None:
            keep_open |= self._signal_probe.descriptors
        if self._runner is not None:
            self._runner.close_runner_end()
            keep_open.add(self._runner.fileno())
        close_files_except({*keep_open, entered[0], start[1], failed[0]})
        self._is_realtime = raise_priority()
        lower_oom_score()
        reply = os.read(entered[0], 32)
        self._erasure.exclude_setup(int(reply[1:] or 0))
        if reply[:1] != b"+":
            self._tree.remove()
            self._tree = ProcessTree()
        elif not isinstance(self._tree, ProcessTree):
            self._tree.limit_processes(self._processes_max)
            self._report("group", *self._tree.address)
        os.close(entered[0])
        self._command_pid = pid
        self._report("ready", pid, self._tree.label)
        request = self._requests.read_one()
        if request is None:
            self._kill()
            return False
        self._handle_request(request)
        memory, limit = self._tree.memory, self._memory_max
        if memory is not None and limit is not None and memory.set_limit(limit):
            self._kernel_limit, self._memory_max = limit, None
        with suppress(BrokenPipeError):  # The child has already been killed.
            os.write(start[1], b"+")
        os.close(start[1])
        code = os.read(failed[0], 16)
        os.close(failed[0])
        if code:
            os.waitpid(pid, 0)
            self._report("failed", int(code))
            return False
        if cast("list[str]", self._settings["argv"])[0] == CONFINED:
            # The signal proxy, bubblewrap and sandbox init are not part of the command.
            self._sandbox_pids = frozenset(islice(descendants(), 3))
        self._report("started")
        if self._is_scheduled:  # Short jobs exit before their first sample.
            self._next_sample_ns = time.monotonic_ns() + POLL_NS_IDLE
        return True

    # Monitoring.

    def _handle_request(self, request: Message) -> None:
        match request:
            case ("allow", int(ceiling_ns), int(notice_ns)):
                self._ceiling_ns, self._notice_ns = ceiling_ns, notice_ns
                self._report_acked = True
                if self._frozen and self._cpu_ns < ceiling_ns:
                    self._freeze(False)
                self._next_sample_ns = min(
                    self._next_sample_ns, time.monotonic_ns() + self._sample_delay_ns()
                )
            case ("signal", int(number), bool(whole_tree)):
                if whole_tree and number == signal.SIGTERM:
                    self._terminate_all()
                elif whole_tree:
                    self._signal(number, self._live_pids())
                elif self._signal_probe is not None and self._owner_pidfds:
                    self._signal_probe.query(number)
                elif self._status is None:
                    self._signal(number, [self._command_pid])
            case ("vm", tuple()) if self._runner is not None:
                self._runner.send(cast("Message", request[1]))
            case ("kill",):
                self._kill()
            case _:
                raise AssertionError(
                    f"BUG: unexpected supervisor request {request!r}; please report"
                )

    def _live_pids(self) -> list[int]:
        """Returns the command's live PIDs, including those that left its cgroup."""
        pids = dict.fromkeys([*self._tree.pids(), *descendants()])
        return [pid for pid in pids if pid not in self._sandbox_pids and is_alive(pid)]

    def _terminate_all(self) -> None:
        """Sends SIGTERM to the tree once; many programs treat a second one as a forced exit."""
        if not self._is_terminating:
            self._is_terminating = True
            if self._runner is None:
                self._signal(signal.SIGTERM, self._live_pids())
            elif self._status is None:
                self._signal(self._runner.warning_signal, [self._command_pid])

    def _relay_runner_reports(self) -> None:
        for report in () if self._runner is None else self._runner.read():
            self._report(*report)
            # Starting and suspending a VM change its memory at once.
            self._memory_due_ns = self._next_sample_ns = self._reported_ns = 0

    def _signal(self, number: int, pids: Sequence[int]) -> None:
        for pid in pids:
            with suppress(OSError):
                os.kill(pid, number)

    def _reap(self) -> None:
        """Reaps exited children, including adopted orphans, and reports command stops."""
        while True:
            try:
                pid, status, usage = os.wait4(-1, os.WNOHANG | os.WUNTRACED)
            except ChildProcessError:
                self._has_children = False  # A subreaper without children has no descendants.
                return
            if pid == 0:
                return
            if os.WIFSTOPPED(status):
                if pid == self._command_pid and not self._frozen:
                    self._report("stopped")
                continue
            self._tree.add_reaped(cpu_ns_of(usage))
            self._erasure.add_reaped(usage)
            if pid == self._command_pid:
                self._status = os.waitstatus_to_exitcode(status)
                self._on_command_exit()

    def _on_command_exit(self) -> None:
        """Reports the command's exit and schedules termination of its descendants."""
        self._relay_runner_reports()
        is_out_of_memory = self._report_oom_kill()
        self._report("ended", self._status)
        self._term_at_ns = time.monotonic_ns() + TERM_DELAY_NS
        self._kill_at_ns = self._term_at_ns + KILL_DELAY_NS
        if is_out_of_memory:
            self._kill_at_ns = time.monotonic_ns()

    def _report_oom_kill(self) -> bool:
        """Reports the first OOM kill in the command's cgroup; returns whether a report was sent."""
        memory = self._tree.memory
        if self._kernel_limit is None or memory is None or not memory.was_oom_killed():
            return False
        self._report("limit", "memory", self._kernel_limit)
        self._kernel_limit = None
        return True

    def _terminate_orphans(self) -> None:
        orphans = self._live_pids()
        if not self._is_terminating:  # Otherwise the whole tree was already being terminated.
            self._orphan_count = len(orphans)
        self._signal(signal.SIGTERM, orphans)
        self._signal(signal.SIGCONT, orphans)

    def _is_finished(self) -> bool:
        if self._survivors:
            return True
        if self._status is None or self._tree.pids():
            return False
        return not self._has_children or not any(descendants())

    def _sample(self) -> None:
        """Samples the tree's usage, enforces limits and reports to Maxwell."""
        now_ns, spent_ns = time.monotonic_ns(), time.process_time_ns()
        if self._kill_at_ns and now_ns > self._kill_at_ns:
            self._kill()
        elif self._term_at_ns and now_ns > self._term_at_ns:
            self._term_at_ns = 0
            self._terminate_orphans()
        before_ns = self._cpu_ns
        # Check the ceiling first. Under heavy load, extra work delays our next time slice.
        self._cpu_ns = max(before_ns, self._tree.cpu_ns())
        if self._cpu_ns >= self._ceiling_ns and not self._frozen:
            self._freeze(True)
        if self._report_oom_kill():
            self._kill()  # On cgroup v1, the kernel kills only one process.
        is_overloaded = is_host_overloaded(self._cores)
        has_limit = self._memory_max is not None or self._kernel_limit is not None
        if self._is_realtime or not is_overloaded or has_limit:
            self._check_limits(now_ns, is_overloaded=is_overloaded)
            notice_due = 0 < self._notice_ns <= self._cpu_ns
            if notice_due and self._notice_ns < self._ceiling_ns and not self._is_terminating:
                # Signal now; waiting for Maxwell would use up the shutdown budget.
                self._report_acked, self._reported_ns = True, 0
                self._terminate_all()
        elif now_ns >= self._memory_due_ns:
            self._estimate_memory(now_ns)
        thresholds = (self._notice_ns, self._ceiling_ns)
        crossed = any(before_ns < threshold <= self._cpu_ns for threshold in thresholds)
        if (crossed or now_ns - self._reported_ns >= POLL_NS) and self._may_report():
            self._report_acked = False
            self._reported_ns = now_ns
            self._report_usage()
        is_idle = before_ns == self._cpu_ns
        self._min_interval_ns = (
            min(POLL_NS_IDLE, 2 * self._min_interval_ns) if is_idle else POLL_NS_MIN
        )
        # Back off for an idle tree if a cell meters its CPU, the kernel limits its process count,
        # and it has no memory limit to enforce.
        may_back_off = (
            self._is_scheduled and self._memory_max is None and self._tree.limits_processes
        )
        backs_off = is_idle and may_back_off
        longer_ns = min(POLL_NS_MAX, 2 * self._interval_ns)
        self._interval_ns = longer_ns if backs_off else self._base_interval_ns
        self._sample_cost_ns = time.process_time_ns() - spent_ns
        self._next_sample_ns = time.monotonic_ns() + self._sample_delay_ns()

    def _may_report(self) -> bool:
        """Limits the outstanding usage reports, so that a stopped Maxwell is not flooded.

        A scheduled command's reports get no reply, and only changes are worth reporting.
        """
        if not self._is_scheduled:
            return self._report_acked
        unreported_ns = self._own_cpu_ns() - self._reported_own_ns
        if self._usage() == self._reported_usage and unreported_ns < UNREPORTED_OWN_NS:
            return False
        unread = fcntl.ioctl(self._reports, FIONREAD, bytes(4))
        return int.from_bytes(unread, sys.byteorder) < UNREAD_BYTES_MAX

    def _usage(self) -> tuple[int, ...]:
        return self._cpu_ns, self._memory_bytes, self._erasure.freed_bytes, self._erasure.held_bytes

    def _sample_delay_ns(self) -> int:
        """Returns the delay until the next sample."""
        if self._kill_at_ns:
            return POLL_NS_MIN * 5
        interval_ns = min(POLL_NS_MAX, max(self._interval_ns, POLL_SHARE * self._sample_cost_ns))
        if self._frozen:
            return interval_ns
        thresholds = (self._notice_ns, self._ceiling_ns)
        remaining_ns = min(
            (threshold - self._cpu_ns for threshold in thresholds if threshold > self._cpu_ns),
            default=0,
        )
        return min(
            interval_ns,
            max(self._min_interval_ns, 4 * self._sample_cost_ns, remaining_ns // self._cores),
        )

    def _check_limits(self, now_ns: int, *, is_overloaded: bool) -> None:
        """Samples the process count and memory use, and enforces both limits."""
        pids = self._tree.pids()
        self._processes = len(pids)
        if len(pids) > self._processes_max and not self._tree.limits_processes:
            self._report("limit", "processes", len(pids))
            self._kill()
            return
        limit = self._memory_max
        rss_exceeds_limit = limit is not None and sum(map(resident_bytes, pids)) > limit
        # Under load, reading memory can block on a descheduled process's mmap lock.
        needs_freeze = is_overloaded and not self._frozen and not self._is_scheduled
        if not rss_exceeds_limit and (needs_freeze or now_ns < self._memory_due_ns):
            if now_ns >= self._memory_due_ns:
                self._estimate_memory(now_ns)
            elif self._settings["erasure_tax"] and self._tree.memory is not None:
                # Memory samples can be seconds apart, which would let unpaid tax pile up.
                self._record_erasure(self._tree.memory.sample())
            return
        if needs_freeze:
            self._freeze(True)
        started_ns = time.process_time_ns()
        sample = self._measure_memory(pids)
        elapsed_ns = time.process_time_ns() - started_ns
        self._record_erasure(sample)
        # Cap the delay at the command's age, so that a slow first sample cannot hide its growth.
        delay_ns = min(MEMORY_SHARE * elapsed_ns, now_ns - self._created_ns)
        self._memory_due_ns = now_ns + max(POLL_NS, delay_ns)
        if limit is not None and self._memory_bytes > limit:
            self._report("limit", "memory", self._memory_bytes)
            self._kill()
        elif needs_freeze:
            self._freeze(False)

    def _measure_memory(self, pids: Sequence[int]) -> MemorySample:
        """Records the tree's memory use and returns its counters."""
        if self._tree.memory is None:
            faults = minor_faults(pids if isinstance(self._tree, ProcessTree) else descendants())
            self._memory_bytes, sample = sample_processes(pids)
            sample.allocations = faults
        else:
            pss_bytes, _ = sample_processes(pids)
            sample = self._tree.memory.sample()
            # PSS omits unmapped memfd and tmpfs pages.
            self._memory_bytes = max(pss_bytes, sample.held_bytes)
        return sample

    def _record_erasure(self, sample: MemorySample) -> None:
        """Records a sample, except one that would count the command's exit as a free."""
        self._relay_runner_reports()  # The sample may show a suspension that was just reported.
        if not self._saw_exit and not resident_bytes(self._command_pid):
            self._saw_exit = True
        else:
            self._erasure.update(sample)

    def _estimate_memory(self, now_ns: int) -> None:
        """Records a lower bound for memory use, when the host is too busy to sample PSS."""
        if self._tree.memory is not None:
            sample = self._tree.memory.sample()
            self._memory_bytes = sample.held_bytes
            self._record_erasure(sample)
        else:
            pids = islice(descendants(), ESTIMATE_PROCESSES_MAX)
            self._memory_bytes = max(map(anonymous_bytes, pids), default=0)
        self._memory_due_ns = now_ns + POLL_NS

    def _freeze(self, frozen: bool) -> None:
        with suppress(OSError):
            self._tree.freeze(frozen)
        self._frozen = frozen

    def _kill(self) -> None:
        """Kills the whole process tree."""
        self._is_terminating = True
        self._survivors = kill_all(self._tree, ProcessTree(), reap=self._reap)
        self._frozen = False

    def _save_usage(self) -> None:
        """Reads the tree's CPU time, and appends it to the usage file if there is one."""
        self._cpu_ns = max(self._cpu_ns, self._tree.cpu_ns())
        if self._usage_path:
            append_usage(self._usage_path, self._cpu_ns)

    def _own_cpu_ns(self) -> int:
        return self._startup_ns + time.process_time_ns()

    def _report_usage(self) -> None:
        self._reported_usage, self._reported_own_ns = self._usage(), self._own_cpu_ns()
        self._report_with_erasure(
            "used", self._cpu_ns, self._memory_bytes, self._processes, self._own_cpu_ns()
        )

    def _report_with_erasure(self, *report: object) -> None:
        erased = ("erased", self._erasure.freed_bytes, self._erasure.held_bytes)
        with suppress(OSError):
            send_all(self._reports, erased, report)

    def _report(self, *report: object) -> None:
        with suppress(OSError):
            send(self._reports, *report)


def _open_runner_link() -> RunnerLink:
    from maxwell.executor.runner_link import RunnerLink

    return RunnerLink()


def open_wakeup_pipe() -> tuple[int, int]:
    """Returns a pipe that becomes readable when this process handles a signal."""
    reader, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    return reader, writer


def catch_signals() -> None:
    """Handles SIGCHLD and the signals intended for the command."""
    signal.signal(signal.SIGCHLD, lambda number, frame: None)
    for number in COMMAND_SIGNALS:
        # Ignored signals must stay ignored for the command; exec resets handlers.
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, lambda number, frame: None)


def main() -> NoReturn:
    """Reads the launch settings and forks the supervisor. The parent becomes the watchdog.

    The last two arguments are the request and report descriptors.
    """
    requests, reports = MessageReader(int(sys.argv[-2])), int(sys.argv[-1])
    for descriptor in (requests.fileno(), reports):
        os.set_inheritable(descriptor, False)
    owner_pidfds = [open_pidfd(os.getppid()), open_pidfd(os.getpid())]
    message = requests.read_one()
    if message is None:
        os._exit(0)
    settings = cast("Mapping[str, object]", message[0])
    mask = signal.pthread_sigmask(signal.SIG_SETMASK, [])
    # If SIGCHLD stayed ignored, the watchdog could not wait for the supervisor.
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    become_subreaper()
    group = CgroupFactory(cast("str", settings["meter"])).create()
    spent_ns = time.process_time_ns()
    signal_probe = GroupSignalProbe()
    supervisor_pid = os.fork()
    if supervisor_pid:
        run_watchdog(
            supervisor_pid,
            group,
            reports,
            signal_probe=signal_probe,
            process_group=cast("int", settings["group"]),
        )
    catch_signals()
    code = 1
    try:
        Supervisor(
            settings,
            group,
            requests,
            reports,
            owner_pidfds=owner_pidfds,
            signal_probe=signal_probe,
            mask=mask,
            spent_ns=spent_ns,
        ).run()
        code = 0
    finally:
        os._exit(code)
