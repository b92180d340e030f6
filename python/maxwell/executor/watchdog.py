"""A watchdog that kills the command's process tree if the supervisor dies.

Maxwell starts the watchdog, which forks the supervisor and waits with none of the command's files
open. As a subreaper it inherits the supervisor's orphans, so it finds them even without cgroups.

The watchdog joins the command's process group. This lets it detect whether a signal that Maxwell
received was sent to the whole group, in which case the command already has it.
"""

from __future__ import annotations

import os
import select
import signal
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NoReturn

from maxwell.executor.kill import kill_all
from maxwell.executor.priority import lower_oom_score
from maxwell.executor.process_tree import ProcessTree, own_cpu_ns, stat_fields
from maxwell.executor.protocol import send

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
        self._asked, self._ask = os.pipe()
        self._answered, self._answer = os.pipe()

    @property
    def files(self) -> set[int]:
        """The descriptors of the request and response pipes."""
        return {self._asked, self._ask, self._answered, self._answer}

    def fileno(self) -> int:
        """Returns the response pipe's descriptor, for `select`."""
        return self._answered

    def ask(self, number: int) -> None:
        """Asks whether the watchdog has received a signal since the last query."""
        os.write(self._ask, bytes([number]))

    def read(self) -> tuple[int, bool]:
        """Waits for a response: the signal number and whether the watchdog received it."""
        number, seen = os.read(self._answered, 2)
        return number, bool(seen)

    def answer_until_ready(self, ended: int) -> None:
        """Serves signal queries until the descriptor `ended` is readable."""
        poller = select.poll()
        for descriptor in (self._asked, ended):
            poller.register(descriptor, select.POLLIN)
        while all(descriptor != ended for descriptor, _ in poller.poll()):
            number = os.read(self._asked, 1)[0]
            sent = signal.sigtimedwait({number}, 0)
            # Ignore terminal signals, which stay pending because they are never queried.
            os.write(self._answer, bytes([number, sent is not None and sent.si_code <= 0]))


def run_watchdog(
    keeper: int, group: Cgroup | None, reports: int, *, witness: GroupSignalProbe, beside: int
) -> NoReturn:
    """Waits for the supervisor, and kills the process tree if it exits abnormally.

    Args:
        keeper: the PID of the supervisor, this process's only child.
        group: the command's cgroup, if any.
        reports: the report pipe, for a final usage report.
        witness: the channel for signal queries.
        beside: the command's process group ID.
    """
    ended = open_pid(keeper)
    close_files_except({reports, *witness.files, *([] if ended < 0 else [ended])})
    lower_oom_score()
    signal.pthread_sigmask(signal.SIG_BLOCK, COMMAND_SIGNALS)
    if ended >= 0:
        with suppress(OSError):
            os.setpgid(0, beside)
        witness.answer_until_ready(ended)
    # Leave the supervisor unreaped so that its CPU time can be read.
    end = os.waitid(os.P_PID, keeper, os.WEXITED | os.WNOWAIT)
    if end is not None and (end.si_code, end.si_status) == (os.CLD_EXITED, 0):
        os._exit(0)
    keeper_ns = own_cpu_ns(keeper, stat_fields(keeper))
    family = ProcessTree()

    def reap() -> None:
        with suppress(ChildProcessError):
            while True:
                pid, _, usage = os.wait4(-1, os.WNOHANG)
                if pid == 0:
                    return
                family.reaped(cpu_ns_of(usage))

    kill_all(*([] if group is None else [group]), family, reap=reap)
    with suppress(OSError):
        cpu_ns = family.cpu_ns() - keeper_ns if group is None else group.cpu_ns()
        send(reports, "used", cpu_ns, 0, 0, keeper_ns)
    if group is not None:
        group.remove()
    os._exit(1)


def cpu_ns_of(usage: resource.struct_rusage) -> int:
    """Returns the CPU time of a reaped child, including its children."""
    return int((usage.ru_utime + usage.ru_stime) * _NS)


def open_pid(pid: int) -> int:
    """Opens a pidfd, which is readable on exit; returns -1 on an old kernel."""
    try:
        return os.pidfd_open(pid)
    except OSError:
        return -1


def close_files_except(kept: set[int]) -> None:
    """Closes all files except `kept`, so that readers of the command's output see EOF."""
    nothing = os.open(os.devnull, os.O_RDWR)
    for descriptor in range(3):
        os.dup2(nothing, descriptor)
    first = 3
    for descriptor in sorted(kept):
        os.closerange(first, descriptor)
        first = max(first, descriptor + 1)
    os.closerange(first, os.sysconf("SC_OPEN_MAX"))
    os.chdir("/")
