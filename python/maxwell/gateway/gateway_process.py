"""Starts and supervises the gateway process that all the jobs of an engine share.

The engine owns the listening sockets, so a gateway that crashes is replaced at the same addresses.
The process is spawned on the first connection (socket activation), or earlier by `launch`.
"""

from __future__ import annotations

import mmap
import os
import select
import socket
import subprocess
import sys
import time
from collections import deque
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, Final, Protocol

from maxwell.gateway.billing_ipc import (
    LINE_BYTES_MAX,
    NO_JOB,
    Granted,
    Sync,
    read_by_owner,
    write,
)
from maxwell.util.clock import SYSTEM_CLOCK
from maxwell.util.fdio import wait_readable

if TYPE_CHECKING:
    from maxwell.gateway.billing_ipc import Setup, ToGateway, ToOwner
    from maxwell.util.clock import Clock

BACKLOG: Final = 4_096
"""Every job may connect while the process starts."""
_READ_BYTES: Final = 1 << 18
"""More than the socket holds, so that a job that is closing sees all of its settlements."""
_RETRY_S: Final = 1.0
"""Delay after the process could not be spawned for lack of memory, processes or descriptors."""


class ServedJob(Protocol):
    """The engine's side of one job; see `Gateway`."""

    inbox: list[ToOwner | None]
    """Messages that `serve` has yet to handle. None means that the process has exited."""
    listener: socket.socket | None
    failure: OSError | None

    @property
    def in_flight(self) -> int: ...
    @property
    def is_waiting(self) -> bool: ...
    def setup(self) -> Setup | None: ...
    def serve(self) -> None: ...


class GatewayProcess:
    """The gateway process, its TCP listener and its control connection.

    Attributes:
        clock: times the deadlines of the process and its jobs.
        port: TCP port on 127.0.0.1, once a job has called `listen`.
        busy: the numbers of the jobs that have a call in flight.
    """

    def __init__(self, clock: Clock = SYSTEM_CLOCK) -> None:
        self.clock: Final = clock
        self._epoll = select.epoll()
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        """Keeps `fileno` readable if `receive` has read the messages of other jobs."""
        self._epoll.register(self._wake, select.EPOLLIN)
        self._listener: socket.socket | None = None
        self._control: socket.socket | None = None
        self._process: subprocess.Popen[bytes] | None = None
        self._buffer = memoryview(mmap.mmap(-1, _READ_BYTES, mmap.MAP_PRIVATE))
        self._incoming = bytearray()
        self._outgoing: deque[tuple[memoryview, socket.socket | None]] = deque()
        self._is_send_blocked = False
        self._numbers = count(NO_JOB + 1)
        self._jobs: dict[int, ServedJob] = {}
        self._ready: dict[int, None] = {}
        self._waiting: dict[int, None] = {}
        """The jobs with a waiting call, oldest first."""
        self._retry_at: float | None = None
        self._exited_cpu_ns = 0
        self.port = 0
        self.busy: set[int] = set()

    def fileno(self) -> int:
        """Returns a file descriptor that becomes readable when `poll` should be called."""
        return self._epoll.fileno()

    @property
    def pid(self) -> int | None:
        """The ID of the process, if it is running."""
        return None if self._process is None else self._process.pid

    @property
    def cpu_ns(self) -> int:
        """CPU time of the process and its predecessors, which counts as system overhead."""
        if self._process is not None:
            # Derive the process's CPU clock ID; see clock_getcpuclockid(3).
            with suppress(OSError):
                return self._exited_cpu_ns + time.clock_gettime_ns((~self._process.pid << 3) | 2)
        return self._exited_cpu_ns

    def listen(self) -> int:
        """Binds the TCP listener if necessary, and returns its port."""
        if self._listener is None:
            self._listener = socket.create_server(("127.0.0.1", 0), backlog=BACKLOG)
            self.port = self._listener.getsockname()[1]
            self._watch(self._listener)
        return self.port

    def add(self, job: ServedJob) -> int:
        """Starts serving a job, and returns its number."""
        number = next(self._numbers)
        self._jobs[number] = job
        if self._control is None:
            self._watch(job.listener)
        else:
            self._send_setup(number, job)
        return number

    def remove(self, number: int) -> None:
        """Forgets a job, whose later messages are ignored. Call it before closing its listener."""
        if (job := self._jobs.pop(number, None)) is not None:
            self._unwatch(job.listener)
            self._ready.pop(number, None)
            self._waiting.pop(number, None)
            self.busy.discard(number)

    def send(self, number: int, message: ToGateway, attached: socket.socket | None = None) -> None:
        """Sends a job's message without blocking. It is dropped if no process is running."""
        if self._control is not None:
            self._outgoing.append((memoryview(write(number, message)), attached))
            if not self._is_send_blocked:
                self._flush()

    def poll(self) -> None:
        """Handles the process's messages, then retries the calls that were waiting."""
        is_wanted = self._receive()
        ready, self._ready = self._ready, {}
        for number in (*ready, *self._waiting):
            if (job := self._jobs.get(number)) is None:
                continue
            job.serve()
            if job.is_waiting:
                self._waiting[number] = None
            else:
                self._waiting.pop(number, None)
            if job.in_flight:
                self.busy.add(number)
            else:
                self.busy.discard(number)
        # The jobs have now handled the last process's messages, so their setups are current.
        if is_wanted or (self._retry_at is not None and self.clock.monotonic_s() >= self._retry_at):
            self.launch()

    def receive(self) -> None:
        """Adds the messages that have arrived to the jobs' inboxes, for a job that is closing."""
        self._receive()
        if self._ready:
            os.eventfd_write(self._wake, 1)

    def wait(self, deadline: float) -> bool:
        """Waits for messages, then calls `receive`. Returns false at the deadline."""
        with suppress(BlockingIOError):
            os.eventfd_read(self._wake)
        is_readable = bool(wait_readable(self, timeout_s=deadline - self.clock.monotonic_s()))
        self.receive()
        return is_readable and self.clock.monotonic_s() < deadline

    def launch(self) -> None:
        """Spawns the process, unless it is running."""
        if self._control is not None or self._listener is None:
            return
        self._retry_at = None
        for listener in self._listeners():
            self._unwatch(listener)
        try:
            self._control = self._connect(self._listener)
        except OSError as error:
            self._on_spawn_failure(error)
            return
        self._epoll.register(self._control, select.EPOLLIN)
        for number, job in self._jobs.items():
            if job.listener is None or job.listener.fileno() >= 0:
                job.failure = None
            self._send_setup(number, job)

    def close(self) -> None:
        """Kills the process. Close the jobs first. Idempotent."""
        if self._epoll.closed:
            return
        if self._listener is not None:
            self._listener.close()
            self._listener = None
        if self._control is not None:
            self._reap()
        self._epoll.close()
        os.close(self._wake)

    # Process lifecycle.

    def _listeners(self) -> list[socket.socket | None]:
        return [self._listener, *(job.listener for job in self._jobs.values())]

    def _watch(self, listener: socket.socket | None) -> None:
        if listener is not None and listener.fileno() >= 0:
            self._epoll.register(listener, select.EPOLLIN)

    def _unwatch(self, listener: socket.socket | None) -> None:
        if listener is not None:
            with suppress(OSError, ValueError):
                self._epoll.unregister(listener)

    def _connect(self, listener: socket.socket) -> socket.socket:
        control, child_end = socket.socketpair()
        try:
            with child_end:
                self._process = self._spawn([child_end.fileno(), listener.fileno()])
        except OSError:
            control.close()
            raise
        control.setblocking(False)
        return control

    def _spawn(self, descriptors: list[int]) -> subprocess.Popen[bytes]:
        # -P stops files in the working directory from shadowing modules. A new session shields the
        # gateway from Ctrl-C so that it can settle the programs' last calls.
        return subprocess.Popen(  # noqa: S603 - the arguments are trusted
            [sys.executable, "-P", "-m", "maxwell.gateway.main", *map(str, descriptors)],
            pass_fds=descriptors,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=None if os.environ.get("MAXWELL_DEBUG") else subprocess.DEVNULL,
            start_new_session=True,
        )

    def _on_spawn_failure(self, error: OSError) -> None:
        for job in self._jobs.values():
            job.failure = error
        if not isinstance(error, FileNotFoundError | PermissionError):
            self._retry_at = self.clock.monotonic_s() + _RETRY_S
            return
        # Retrying cannot help, so refuse connections instead of letting clients hang.
        for listener in filter(None, self._listeners()):
            listener.close()
        self._listener = None

    def _reap(self) -> None:
        assert self._control is not None
        assert self._process is not None
        self._epoll.unregister(self._control)
        self._control.close()
        self._control = None
        self._exited_cpu_ns = self.cpu_ns
        self._process.kill()
        self._process.wait()
        self._process = None
        self._incoming.clear()
        self._outgoing.clear()
        self._is_send_blocked = False

    def _on_exit(self) -> None:
        self._reap()
        for number, job in self._jobs.items():
            job.inbox.append(None)
            self._ready[number] = None
        for listener in self._listeners():
            self._watch(listener)

    # The control connection.

    def _send_setup(self, number: int, job: ServedJob) -> None:
        if (setup := job.setup()) is not None:
            self.send(number, setup, job.listener)

    def _flush(self) -> None:
        assert self._control is not None
        while self._outgoing:
            data, attached = self._outgoing[0]
            try:
                if attached is None:
                    sent = self._control.send(data)
                elif attached.fileno() >= 0:
                    sent = socket.send_fds(self._control, [data], [attached.fileno()])
                else:
                    sent = len(data)  # The job ended before the process learned of it.
            except BlockingIOError:
                break
            except OSError:
                # The process exits on EOF if it has not already, and a later read detects that.
                self._outgoing.clear()
                with suppress(OSError):
                    self._control.shutdown(socket.SHUT_WR)
                break
            if sent == len(data):
                self._outgoing.popleft()
            else:
                self._outgoing[0] = data[sent:], None
        if self._is_send_blocked != bool(self._outgoing):
            self._is_send_blocked = bool(self._outgoing)
            events = select.EPOLLIN | (select.EPOLLOUT if self._outgoing else 0)
            self._epoll.modify(self._control, events)

    def _receive(self) -> bool:
        """Returns whether a client is waiting for the process to start."""
        is_running, is_wanted = self._control is not None, False
        for descriptor, _ in self._epoll.poll(0):
            if descriptor == self._wake:
                os.eventfd_read(self._wake)
            elif is_running:
                if self._is_send_blocked:
                    self._flush()
                self._read()
            else:
                is_wanted = True
        return is_wanted

    def _read(self) -> None:
        assert self._control is not None
        try:
            data = self._buffer[: self._control.recv_into(self._buffer)]
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data or len(self._incoming) > LINE_BYTES_MAX:
            self._on_exit()
            return
        self._incoming += data
        *lines, self._incoming = self._incoming.split(b"\n")
        for line in lines:
            number, message = read_by_owner(bytes(line))
            if isinstance(message, Sync):
                self.send(number, Granted(message.id, None))
            elif (job := self._jobs.get(number)) is not None:
                job.inbox.append(message)
                self._ready[number] = None
