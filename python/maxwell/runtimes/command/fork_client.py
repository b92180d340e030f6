"""Starts supervisors through the fork server (`crates/supervisor/src/fork_server.rs`)."""

from __future__ import annotations

import errno
import os
import socket
import subprocess
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Final

from maxwell.energy.cpu_time import children_cpu_ns
from maxwell.runtimes.command.handle import (
    SUPERVISOR_PATH,
    SupervisorChannel,
    channel_pair,
    chosen_meter,
)
from maxwell.util.child_process import wait_or_kill

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

TIMEOUT_S: Final = 30.0
"""How long to wait for the fork server to accept a request or to exit."""
_SEND_BUFFER_BYTES: Final = 16 << 10
"""Limits the queue to about 40 requests; queued descriptors count against the open-file limit."""
_VARIABLES: Final = (
    "DBUS_SESSION_BUS_ADDRESS",
    "LANG",
    "LC_ALL",
    "LC_CTYPE",
    "LD_LIBRARY_PATH",
    "PATH",
    "XDG_RUNTIME_DIR",
)
"""The server's environment. It omits API keys, because a job can read its parent's environment."""


class ForkedSupervisor(SupervisorChannel):
    """A supervisor that the fork server started. It reports the command's output."""

    @property
    def closed(self) -> bool:
        """Whether the supervisor has sent its last report. The fork server reaps the process."""
        return self._has_cleaned_up or super().closed


class ForkClient:
    """Owns a fork server, which starts on first use and restarts if it has exited.

    Args:
        variables: additional environment variables that the server inherits.
        usage_prefix: the path prefix of the commands' usage files; see `usage_file`.

    Attributes:
        reaped_ns: the CPU time that exited servers and their jobs added to `RUSAGE_CHILDREN`.
    """

    def __init__(self, variables: Collection[str] = (), *, usage_prefix: str = "") -> None:
        self._usage_prefix = usage_prefix
        self.reaped_ns = 0
        self._variables = (*_VARIABLES, *variables)
        self._server: tuple[subprocess.Popen[bytes], socket.socket] | None = None

    def spawn(
        self, cwd: str, stdin: int, locks: Sequence[int] = (), shared_pid: int = 0
    ) -> ForkedSupervisor:
        """Requests a supervisor without waiting for it to start.

        The server keeps `locks` open until it has cleaned up after the supervisor. The shared
        process `shared_pid` forks the command, unless it is 0 or has exited.

        Raises:
            OSError: the fork server is unavailable, or `cwd` is not a directory.
        """
        return ForkedSupervisor(self._request(b"%d" % shared_pid, cwd, (stdin, *locks)))

    def start_shared(
        self, argv: Sequence[str], environ: Mapping[str, str], cwd: str, umask: int | None
    ) -> int:
        """Requests a shared process for `--preload`, and returns its socket; see `spawn`."""
        descriptor = self._request(b"shared", cwd, ())
        SupervisorChannel(descriptor).prepare(argv, environ=environ, umask=umask)
        return descriptor

    def _request(self, request: bytes, cwd: str, files: Sequence[int]) -> int:
        """Returns a socket to the requested process."""
        with ExitStack() as sent, ExitStack() as kept:
            directory = os.open(cwd, os.O_PATH | os.O_DIRECTORY)
            sent.callback(os.close, directory)
            own, remote = channel_pair()
            kept.callback(os.close, own)
            sent.callback(os.close, remote)
            descriptors = (remote, directory, *files)
            try:
                self._send(request, descriptors)
            except ConnectionError:
                self.close()
                self._send(request, descriptors)
            kept.pop_all()
        return own

    def _send(self, request: bytes, descriptors: Sequence[int]) -> None:
        if self._server is None:
            self._server = self._start()
        try:
            socket.send_fds(self._server[1], [request], descriptors)
        except TimeoutError:
            raise OSError(errno.ETIMEDOUT, "the fork server is not responding") from None

    def _start(self) -> tuple[subprocess.Popen[bytes], socket.socket]:
        environ = {name: os.environ[name] for name in self._variables if name in os.environ}
        control, remote = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with remote, ExitStack() as on_error:
            on_error.enter_context(control)
            control.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)
            control.settimeout(TIMEOUT_S)
            process = subprocess.Popen(  # noqa: S603 - runs Maxwell itself
                [
                    *(SUPERVISOR_PATH, "fork-server", str(remote.fileno())),
                    *(chosen_meter(), self._usage_prefix),
                ],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env=environ,
                cwd="/",
                pass_fds=[remote.fileno()],
                # Autogroup scheduling then lets the engine keep its core, however many jobs run.
                start_new_session=True,
            )
            on_error.pop_all()
        return process, control

    def close(self) -> None:
        """Stops the fork server. The caller must close all supervisors first."""
        if self._server is None:
            return
        (process, control), self._server = self._server, None
        with control, suppress(OSError):
            control.shutdown(socket.SHUT_RDWR)  # A forked child may hold a copy of the socket.
        before_ns = children_cpu_ns()
        wait_or_kill(process, TIMEOUT_S)
        self.reaped_ns += children_cpu_ns() - before_ns
