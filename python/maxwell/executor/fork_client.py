"""Starts supervisors through the fork server (`maxwell.executor.fork_server`)."""

from __future__ import annotations

import errno
import os
import resource
import socket
import subprocess
from contextlib import ExitStack, suppress
from termios import tcsetwinsize
from tty import setraw
from typing import TYPE_CHECKING, Final

from maxwell.executor.handle import SupervisorChannel, chosen_meter, interpreter_argv
from maxwell.executor.watchdog import cpu_ns_of
from maxwell.util.child_process import wait_or_kill

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence

TIMEOUT_S: Final = 30.0
"""How long to wait for the fork server to accept a request or to exit."""
_SEND_BUFFER_BYTES: Final = 16 << 10
"""Limits the queue to about 40 requests; queued descriptors count against the open-file limit."""
_TTY_SIZE: Final = (50, 250)
"""Rows and columns. Progress bars truncate their text to fit, and print nothing at size zero."""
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
    """A supervisor that the fork server started.

    Attributes:
        outputs: the pipes for the command's stdout (1) and stderr (2). The caller closes them.
    """

    def __init__(self, requests: int, reports: int, stdout: int, stderr: int) -> None:
        super().__init__(requests, reports)
        self.outputs: Final = {1: stdout, 2: stderr}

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

    def spawn(self, cwd: str, stdin: int, *, tty: bool = False) -> ForkedSupervisor:
        """Requests a supervisor without waiting for it to start.

        With `tty`, the command's stdout is a pseudo-terminal, but not its controlling terminal.

        Raises:
            OSError: the fork server is unavailable, or `cwd` is not a directory.
        """
        with ExitStack() as sent, ExitStack() as kept:
            directory = os.open(cwd, os.O_PATH | os.O_DIRECTORY)
            sent.callback(os.close, directory)
            requests = _pipe(sent, kept)
            reports, stderr = (_pipe(kept, sent) for _ in range(2))
            stdout = _pipe(kept, sent, os.openpty if tty else os.pipe)
            if tty:
                setraw(stdout[1])  # Output must pass through unchanged.
                tcsetwinsize(stdout[1], _TTY_SIZE)
            descriptors = (reports[1], requests[0], directory, stdin, stdout[1], stderr[1])
            try:
                self._send(descriptors)
            except ConnectionError:
                self.close()
                self._send(descriptors)
            kept.pop_all()
        return ForkedSupervisor(requests[1], reports[0], stdout[0], stderr[0])

    def _send(self, descriptors: Sequence[int]) -> None:
        if self._server is None:
            self._server = self._start()
        try:
            socket.send_fds(self._server[1], [b"+"], descriptors)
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
                    *interpreter_argv("fork_server"),
                    *(self._usage_prefix, str(remote.fileno()), chosen_meter()),
                ],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                # Otherwise every forked child repeats the dynamic linker's symbol lookups.
                env=environ | {"LD_BIND_NOW": "1"},
                cwd="/",
                pass_fds=[remote.fileno()],
                process_group=0,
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
        before_ns = cpu_ns_of(resource.getrusage(resource.RUSAGE_CHILDREN))
        wait_or_kill(process, TIMEOUT_S)
        self.reaped_ns += cpu_ns_of(resource.getrusage(resource.RUSAGE_CHILDREN)) - before_ns


def _pipe(
    reader_owner: ExitStack,
    writer_owner: ExitStack,
    create: Callable[[], tuple[int, int]] = os.pipe,
) -> tuple[int, int]:
    reader, writer = create()
    reader_owner.callback(os.close, reader)
    writer_owner.callback(os.close, writer)
    return reader, writer
