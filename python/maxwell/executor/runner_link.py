"""The supervisor's connection to a VM's runner (`maxwell.vm.runner`).

The supervisor relays requests to the runner, and these reports from it:

    ("vm", "running")                     the command has started or resumed
    ("vm", "suspended", size_bytes)       the VM is on disk, and its memory has been released
    ("vm", "suspend_failed", message)     the VM keeps running
    ("vm", "warning", text)
    ("vm", "out_of_memory")
    ("vm", "failed", code, message, hint) the runner is about to exit
"""

from __future__ import annotations

import _socket as socket  # The public module is slow to import.
import marshal
import os
import signal
from contextlib import suppress
from typing import TYPE_CHECKING, Final, cast

from maxwell.executor.confine.signal_proxy import memory_file
from maxwell.executor.erasure import ResidentErasureMeter

if TYPE_CHECKING:
    from collections.abc import Iterator

    from maxwell.executor.supervisor_protocol import Message

WARNING_SIGNAL: Final = signal.SIGPWR
"""Tells the runner to send SIGTERM to every process in the guest. The monitor receives nothing."""
MESSAGE_BYTES_MAX: Final = 64 << 10


class RunnerLink:
    """A message socket between a supervisor and its runner.

    Attributes:
        erasure: the VM's erasure meter, which the runner's reports pause and restart.
        is_closed: whether the runner has closed the socket.
    """

    warning_signal: Final = WARNING_SIGNAL

    def __init__(self) -> None:
        self._socket, self._runner_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.setblocking(False)
        self.erasure: Final = ResidentErasureMeter()
        self.is_closed = False

    def fileno(self) -> int:
        return self._socket.fileno()

    def runner_arguments(self, launch: bytes) -> list[str]:
        """In the child, returns the numbers of the two descriptors that the runner inherits."""
        signal.pthread_sigmask(signal.SIG_BLOCK, [WARNING_SIGNAL])
        signal.signal(WARNING_SIGNAL, signal.SIG_DFL)
        descriptors = (self._runner_socket.fileno(), memory_file(launch))
        for descriptor in descriptors:
            os.set_inheritable(descriptor, True)
        return [*map(str, descriptors)]

    def close_runner_end(self) -> None:
        self._runner_socket.close()

    def send(self, request: Message) -> None:
        with suppress(OSError):  # The supervisor reports the runner's exit.
            self._socket.send(marshal.dumps(request))  # type: ignore[arg-type]

    def read(self) -> Iterator[Message]:
        """Yields the reports that have arrived, without blocking."""
        while not self.is_closed:
            try:
                data = self._socket.recv(MESSAGE_BYTES_MAX)
            except BlockingIOError:
                return
            except ConnectionResetError:  # The runner exited with a request unread.
                continue
            self.is_closed = not data
            if data:
                report = cast("Message", marshal.loads(data))  # noqa: S302 - a private socket
                self._update_erasure(report[1])
                if report[1] not in {"suspending", "stopping"}:
                    yield report

    def _update_erasure(self, event: object) -> None:
        if event in {"running", "suspend_failed"}:
            self.erasure.is_counting = True
        elif event in {"suspending", "stopping"}:
            self.erasure.is_counting = False
        elif event == "suspended":
            self.erasure.held_bytes = 0
