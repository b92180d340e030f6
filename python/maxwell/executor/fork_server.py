"""The fork server, which starts the supervisors of a fleet or node.

Forking from one small interpreter avoids a Python startup per job and lets the supervisors share
memory. The server receives only descriptors. A job's arguments and environment go directly to the
job's supervisor, so later jobs cannot inherit them.

The server also cleans up after a supervisor that crashes: as a child subreaper, the server adopts
the orphaned processes and kills them. The server exits once Maxwell has disconnected and no
supervisor remains.
"""

from __future__ import annotations

import _socket as socket  # The public module uses more memory.
import errno
import gc
import os
import select
import signal
import sys
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NoReturn, cast

from maxwell.executor.cgroups import CgroupFactory
from maxwell.executor.exec import become_subreaper
from maxwell.executor.kill import kill_all
from maxwell.executor.process_tree import ProcessTree
from maxwell.executor.supervisor import Supervisor, catch_signals, open_wakeup_pipe
from maxwell.executor.supervisor_protocol import MessageReader, send
from maxwell.executor.usage_file import append_usage, usage_path
from maxwell.executor.watchdog import close_descriptors_except, open_pidfd
from maxwell.util.descriptor_limit import raise_descriptor_limit

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from maxwell.executor.cgroups import Cgroup

_DESCRIPTORS: Final = 6
"""Descriptors per request: reports, requests, working directory, stdin, stdout and stderr."""
_INT_BYTES: Final = 4


class _Server:
    """Forks a supervisor for each request, and cleans up after those that crash."""

    def __init__(self, control: socket.socket, meter: str, usage_prefix: str) -> None:
        self._usage_prefix = usage_prefix
        self._control = control
        self._owner_pidfd = open_pidfd(os.getppid())
        self._cgroups = CgroupFactory(meter)
        self._jobs: dict[int, tuple[int, Cgroup | None]] = {}
        """The report pipe and cgroup of each supervisor, by PID."""

    def run(self) -> None:
        wakeup, _ = open_wakeup_pipe()
        poller = select.poll()
        for descriptor in {wakeup, self._control.fileno(), self._owner_pidfd} - {-1}:
            poller.register(descriptor, select.POLLIN)
        while True:
            ready = dict(poller.poll())
            if self._owner_pidfd in ready or (
                self._control.fileno() in ready and not self._accept()
            ):
                break
            if wakeup in ready:
                os.read(wakeup, 4_096)
                self._reap()
        self._control.close()
        while self._jobs:
            self._on_exit(*os.wait())

    def _accept(self) -> bool:
        """Handles one request; returns False if Maxwell has disconnected."""
        data, ancillary, _, _ = self._control.recvmsg(
            1, socket.CMSG_SPACE(_DESCRIPTORS * _INT_BYTES), socket.MSG_CMSG_CLOEXEC
        )
        if ancillary:
            reports, *others = memoryview(ancillary[0][2]).cast("i")
            self._fork(reports, others)
            for descriptor in others:
                os.close(descriptor)
        return bool(data)

    def _fork(self, reports: int, others: Sequence[int]) -> None:
        group = self._cgroups.create()
        try:
            if len(others) < _DESCRIPTORS - 1:  # The kernel drops those over the open-file limit.
                raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))
            pid = os.fork()
        except OSError as error:
            _report_failure(reports, group, error)
            os.close(reports)
            return
        if pid == 0:
            try:
                self._supervise(reports, others, group)
                os._exit(0)
            finally:
                os._exit(1)
        self._jobs[pid] = (reports, group)

    def _supervise(self, reports: int, others: Sequence[int], group: Cgroup | None) -> None:
        """Runs a supervisor in the forked child."""
        request_fd, directory, *streams = others
        signal.set_wakeup_fd(-1)
        try:
            os.fchdir(directory)
        except OSError as error:
            _report_failure(reports, group, error)
            return
        for number, stream in enumerate(streams):
            os.dup2(stream, number)
        close_descriptors_except({reports, request_fd, self._owner_pidfd} - {-1})
        requests = MessageReader(request_fd)
        message = requests.read_one()
        if message is None:
            os._exit(1)  # The server removes the cgroup.
        settings = cast("Mapping[str, object]", message[0])
        Supervisor(
            settings,
            group,
            requests,
            reports,
            owner_pidfds=[self._owner_pidfd],
            usage_path=usage_path(self._usage_prefix, os.getpid()),
        ).run()

    def _reap(self) -> None:
        with suppress(ChildProcessError):
            while (child := os.waitpid(-1, os.WNOHANG))[0]:
                self._on_exit(*child)

    def _on_exit(self, pid: int, status: int) -> None:
        if pid not in self._jobs:
            return  # An adopted orphan.
        reports, group = self._jobs.pop(pid)
        if status:
            kill_all(*([] if group is None else [group]), ProcessTree(excluded=self._jobs))
            if group is not None:
                with suppress(OSError):
                    cpu_ns = group.cpu_ns()
                    append_usage(usage_path(self._usage_prefix, pid), cpu_ns)
                    send(reports, "used", cpu_ns, 0, 0, 0)
                group.remove()
        os.close(reports)


def _report_failure(reports: int, group: Cgroup | None, error: OSError) -> None:
    if group is not None:
        group.remove()
    with suppress(OSError):
        send(reports, "failed", error.errno)


def main() -> NoReturn:
    """Runs the server. The last arguments are the usage file prefix, control socket and meter."""
    os.environ.pop("LD_BIND_NOW", None)
    # Jobs must not inherit signals that Maxwell's parent blocked or ignored.
    for number in signal.valid_signals() - {signal.SIGKILL, signal.SIGSTOP, signal.SIGPIPE}:
        signal.signal(number, signal.SIG_DFL)
    catch_signals()
    signal.pthread_sigmask(signal.SIG_SETMASK, [])
    raise_descriptor_limit()
    become_subreaper()
    server = _Server(socket.socket(fileno=int(sys.argv[-2])), sys.argv[-1], sys.argv[-3])
    gc.freeze()  # A collection in a child would copy every page that holds an object.
    server.run()
    os._exit(0)
