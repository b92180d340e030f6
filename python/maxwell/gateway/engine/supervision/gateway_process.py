"""Starts and supervises the gateway's workers, which all the jobs of an engine share.

The engine owns the listening sockets, so a worker that crashes is replaced at the same addresses.
The first is spawned on the first connection (socket activation), or earlier by `launch`.

One epoll descriptor watches for the doorbell that workers ring after writing, for their exits, and,
only while no worker is serving, for clients at the listeners. `poll` moves the workers' messages to
the jobs' inboxes, serves those jobs, and then starts a worker or places jobs if that is needed.
"""

from __future__ import annotations

import os
import select
import socket
import subprocess
import sys
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, Final

from maxwell.gateway.engine.supervision.worker_handle import WorkerHandle
from maxwell.gateway.engine.supervision.worker_pool import WorkerPool
from maxwell.gateway.shared.billing_ipc import NO_JOB
from maxwell.gateway.shared.doorbell import Doorbell
from maxwell.util.clock import SYSTEM_CLOCK
from maxwell.util.fdio import wait_readable

if TYPE_CHECKING:
    from maxwell.gateway.engine.handle import Gateway
    from maxwell.gateway.shared.billing_ipc import ToGateway
    from maxwell.util.clock import Clock

BACKLOG: Final = 4_096
"""Every job may connect while the process starts."""
_RETRY_S: Final = 1.0
"""Delay after a worker could not be spawned for lack of memory, processes or descriptors."""


class GatewayProcess:
    """The gateway's TCP listener, its workers and their jobs.

    Attributes:
        clock: times the deadlines of the workers and its jobs.
        port: TCP port on 127.0.0.1, once a job has called `listen`.
        usage_directory: where workers that outlive the engine leave the usage of their last
            replies. If it is empty, they cancel their calls instead.
    """

    def __init__(self, clock: Clock = SYSTEM_CLOCK) -> None:
        self.clock: Final = clock
        self._epoll = select.epoll()
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        """Keeps `fileno` readable if `receive` has read the messages of other jobs."""
        self._doorbell, self._is_patient = Doorbell.create(), False
        self._signals = self._wake, *self._doorbell
        for descriptor in self._signals:
            self._epoll.register(descriptor, select.EPOLLIN)
        self._listener: socket.socket | None = None
        self._hash_seed = int.from_bytes(os.urandom(4))
        self.workers: Final = WorkerPool(clock, self._spawn_another)
        self._numbers = count(NO_JOB + 1)
        self._jobs: dict[int, Gateway] = {}
        self._ready: dict[int, None] = {}  # The jobs that have messages in their inboxes.
        self._waiting: dict[int, None] = {}
        """The jobs with a waiting call, oldest first."""
        self._retry_at: float | None = None
        self.port = 0
        self.usage_directory = ""

    def fileno(self) -> int:
        """Returns a file descriptor that becomes readable when `poll` should be called."""
        return self._epoll.fileno()

    def set_patient(self, is_patient: bool) -> None:
        """Sets whether `fileno` ignores messages that can wait. If so, poll it periodically."""
        if is_patient != self._is_patient:
            self._is_patient = is_patient
            self._epoll.modify(self._doorbell.quiet, 0 if is_patient else select.EPOLLIN)

    @property
    def has_jobs(self) -> bool:
        return bool(self._jobs)

    def catch_up(self) -> None:
        if self._jobs:
            self.poll()

    @property
    def pid(self) -> int | None:
        return next((worker.pid for worker in self.workers.serving), None)

    @property
    def cpu_ns(self) -> int:
        """CPU time of all workers so far, which counts as system overhead."""
        return self.workers.cpu_ns

    def listen(self) -> int:
        if self._listener is None:
            self._listener = socket.create_server(("127.0.0.1", 0), backlog=BACKLOG)
            self.port = self._listener.getsockname()[1]
            self._watch(self._listener)
        return self.port

    def add(self, job: Gateway) -> int:
        """Starts serving a job, and returns its number."""
        number = next(self._numbers)
        self._jobs[number] = job
        if self.workers.serving:
            self._place(number)
        else:
            self._watch(job.listener)
        return number

    def remove(self, number: int) -> None:
        """Forgets a job, whose later messages are ignored. Call it before closing its listener."""
        if (job := self._jobs.pop(number, None)) is not None:
            self._unwatch(job.listener)
            self.workers.forget(number)
            self._ready.pop(number, None)
            self._waiting.pop(number, None)

    def send(self, number: int, message: ToGateway) -> None:
        """Sends a job's message without blocking. It is dropped if the job has no worker."""
        self.workers.send(number, message)

    def poll(self) -> None:
        """Handles the workers' messages, then retries the calls that were waiting."""
        is_wanted = self._receive()
        ready, self._ready = self._ready, {}
        for job in filter(None, map(self._jobs.get, ready)):
            job.read_inbox()  # One job's reservation may need what another has released.
        for number in (*ready, *self._waiting):
            if (job := self._jobs.get(number)) is None:
                continue
            job.serve()
            if job.is_waiting:
                self._waiting[number] = None
            else:
                self._waiting.pop(number, None)
        # The jobs have now handled the last workers' messages, so their setups are current.
        if is_wanted or (self._retry_at is not None and self.clock.monotonic_s() >= self._retry_at):
            self.launch()
        if self.workers.unplaced and self.workers.serving:
            for number in list(self.workers.unplaced):
                self._place(number)
        self.workers.forward_handovers()

    def receive(self) -> None:
        """Adds the messages that have arrived to the jobs' inboxes, for a job that is closing."""
        self._receive()
        if self._ready or self.workers.unplaced or self.workers.has_handovers:
            os.eventfd_write(self._wake, 1)

    def wait(self, deadline: float) -> bool:
        """Waits for messages, then calls `receive`. Returns false at the deadline."""
        with suppress(BlockingIOError):
            os.eventfd_read(self._wake)
        self.set_patient(False)
        is_readable = bool(wait_readable(self, timeout_s=deadline - self.clock.monotonic_s()))
        self.receive()
        return is_readable and self.clock.monotonic_s() < deadline

    def launch(self) -> None:
        """Spawns a worker, unless one is running."""
        if self.workers.serving or self._listener is None:
            return
        self._retry_at = None
        for listener in self._listeners():
            self._unwatch(listener)
        try:
            self.workers.add_worker(self._connect(self._listener))
        except OSError as error:
            self._on_spawn_failure(error)
            return
        for number, job in self._jobs.items():
            if job.listener is None or job.listener.fileno() >= 0:
                job.failure = None
            self._place(number)

    def close(self) -> None:
        """Kills the workers. Close the jobs first. Idempotent."""
        if self._epoll.closed:
            return
        if self._listener is not None:
            self._listener.close()
            self._listener = None
        self.workers.close()
        self._epoll.close()
        for descriptor in self._signals:
            os.close(descriptor)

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

    def _connect(self, listener: socket.socket) -> WorkerHandle:
        control, child_end = socket.socketpair()
        try:
            with child_end:
                process = self._spawn([child_end.fileno(), listener.fileno(), *self._doorbell])
        except OSError:
            control.close()
            raise
        return WorkerHandle(process, control, self._epoll)

    def _spawn_another(self) -> WorkerHandle | None:
        with suppress(OSError):
            return None if self._listener is None else self._connect(self._listener)
        return None

    def _spawn(self, descriptors: list[int]) -> subprocess.Popen[bytes]:
        # -P stops files in the working directory from shadowing modules. A new session shields the
        # gateway from Ctrl-C so that it can settle the programs' last calls.
        arguments = [self.usage_directory, *map(str, descriptors)]
        return subprocess.Popen(  # noqa: S603 - the arguments are trusted
            [sys.executable, "-P", "-m", "maxwell.gateway.main", *arguments],
            pass_fds=descriptors,
            # Loop detection keeps hashes, which must outlive a worker that crashes.
            env=os.environ | {"PYTHONHASHSEED": str(self._hash_seed)},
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

    # The workers' messages.

    def _place(self, number: int) -> None:
        job = self._jobs[number]
        if (setup := job.setup()) is None:
            self.workers.forget(number)
        else:
            self.workers.place(number, setup, job.listener)

    def _receive(self) -> bool:
        """Returns whether a client is waiting for a worker to start."""
        workers, is_wanted = self.workers, False
        was_serving = bool(workers.serving)
        for descriptor, _ in self._epoll.poll(0):
            if descriptor in self._signals:
                os.eventfd_read(descriptor)
            elif descriptor not in workers.running:  # It is a listener, so a client has connected.
                is_wanted = True
        for worker in list(workers.running.values()):
            for number, message in workers.read(worker):
                self._jobs[number].inbox.append(message)
                self._ready[number] = None
        if was_serving and not workers.serving:
            for listener in self._listeners():
                self._watch(listener)
        return is_wanted
