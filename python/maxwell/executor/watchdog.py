"""A watchdog that kills the command's process tree if the supervisor dies.

Maxwell starts the watchdog, which forks the supervisor, closes the command's files and waits. As a
child subreaper, the watchdog inherits the supervisor's orphans and can find them without cgroups.

The watchdog also joins the command's process group. A signal that reaches both Maxwell and the
watchdog was sent to the whole group, so Maxwell need not forward that signal to the command.
"""

from __future__ import annotations

import os
import select
import signal
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NoReturn

from maxwell.executor.kill import kill_all
from maxwell.executor.process_tree import ProcessTree, own_cpu_ns, stat_fields
from maxwell.executor.supervisor_priority import lower_oom_score
from maxwell.executor.supervisor_protocol import send
from maxwell.util.syscalls import close_all_except, pidfd_open

if TYPE_CHECKING:
    import resource

    from maxwell.executor.cgroups import Cgroup

COMMAND_SIGNALS: Final = (
    signal.SIGHUP,
    signal.SIGINT,
    signal.SIGQUIT,
    signal.SIGTERM,
    signal.SIGTSTP,
    signal.SIGTTIN,
    signal.SIGTTOU,
    signal.SIGALRM,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGWINCH,
)
"""Signals intended for the command, which the supervisor and watchdog must survive."""
_NS: Final = 1_000_000_000


class GroupSignalProbe:
    """Lets the supervisor check whether a signal reached the whole process group."""

    def __init__(self) -> None:
        self._query_reader, self._query_writer = os.pipe()
        self._reply_reader, self._reply_writer = os.pipe()

    @property
    def descriptors(self) -> set[int]:
        """The descriptors of the request and response pipes."""
        return {self._query_reader, self._query_writer, self._reply_reader, self._reply_writer}

    def fileno(self) -> int:
        """Returns the response pipe's descriptor, for `select`."""
        return self._reply_reader

    def query(self, number: int) -> None:
        """Asks whether the watchdog has received signal `number` since the previous such query.

        Call `read` to get the reply.
        """
        os.write(self._query_writer, bytes([number]))

    def read(self) -> tuple[int, bool]:
        """Blocks until the watchdog replies to `query`; returns (signal number, received).

        The watchdog shares the command's process group, so if it received the signal, the command
        did too and the signal need not be forwarded.
        """
        number, seen = os.read(self._reply_reader, 2)
        return number, bool(seen)

    def serve_until(self, exit_fd: int) -> None:
        """Serves signal queries until the descriptor `exit_fd` is readable."""
        poller = select.poll()
        for descriptor in (self._query_reader, exit_fd):
            poller.register(descriptor, select.POLLIN)
        while all(descriptor != exit_fd for descriptor, _ in poller.poll()):
            number = os.read(self._query_reader, 1)[0]
            info = signal.sigtimedwait({number}, 0)
            # Ignore terminal signals, which stay pending because they are never queried.
            os.write(self._reply_writer, bytes([number, info is not None and info.si_code <= 0]))


def run_watchdog(
    supervisor_pid: int,
    group: Cgroup | None,
    reports: int,
    *,
    signal_probe: GroupSignalProbe,
    process_group: int,
) -> NoReturn:
    """Waits for the supervisor, and kills the process tree if it exits abnormally.

    Args:
        supervisor_pid: the PID of the supervisor, this process's only child.
        group: the command's cgroup, if any.
        reports: the report pipe, for a final usage report.
        signal_probe: the channel for signal queries.
        process_group: the command's process group ID.
    """
    exit_fd = open_pidfd(supervisor_pid)
    close_files_except({reports, *signal_probe.descriptors, *([] if exit_fd < 0 else [exit_fd])})
    lower_oom_score()
    signal.pthread_sigmask(signal.SIG_BLOCK, COMMAND_SIGNALS)
    if exit_fd >= 0:
        with suppress(OSError):
            os.setpgid(0, process_group)
        signal_probe.serve_until(exit_fd)
    # Leave the supervisor unreaped so that its CPU time can be read.
    result = os.waitid(os.P_PID, supervisor_pid, os.WEXITED | os.WNOWAIT)
    if result is not None and (result.si_code, result.si_status) == (os.CLD_EXITED, 0):
        os._exit(0)
    supervisor_ns = own_cpu_ns(supervisor_pid, stat_fields(supervisor_pid))
    tree = ProcessTree()

    def reap() -> None:
        with suppress(ChildProcessError):
            while True:
                pid, _, usage = os.wait4(-1, os.WNOHANG)
                if pid == 0:
                    return
                tree.add_reaped(cpu_ns_of(usage))

    kill_all(*([] if group is None else [group]), tree, reap=reap)
    with suppress(OSError):
        cpu_ns = tree.cpu_ns() - supervisor_ns if group is None else group.cpu_ns()
        send(reports, "used", cpu_ns, 0, 0, supervisor_ns)
    if group is not None:
        group.remove()
    os._exit(1)


def cpu_ns_of(usage: resource.struct_rusage) -> int:
    """Returns the CPU time of a reaped child, including its children."""
    return int((usage.ru_utime + usage.ru_stime) * _NS)


def open_pidfd(pid: int) -> int:
    """Opens a pidfd, which is readable on exit; returns -1 on an old kernel."""
    try:
        return pidfd_open(pid)
    except OSError:
        return -1


def close_files_except(keep_open: set[int]) -> None:
    """Closes all files except `keep_open`, so that readers of the command's output see EOF."""
    devnull = os.open(os.devnull, os.O_RDWR)
    for descriptor in range(3):
        os.dup2(devnull, descriptor)
    close_descriptors_except(keep_open)
    os.chdir("/")


def close_descriptors_except(keep_open: set[int]) -> None:
    """Closes all descriptors except the standard streams and `keep_open`."""
    close_all_except({0, 1, 2, *keep_open})
