"""Queues jobs for the prover process without blocking the node's event loop.

A background thread sends one job at a time and collects its result. If the process crashes, it is
restarted and the current job fails with MX1730.
"""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
import threading
import time
from collections import deque
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.energy.cpu_time import ProcessCpuClock
from maxwell.engine.inference.prover_protocol import Job, JobResult, receive, send

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

RESTARTS_MAX: Final = 16
"""Restart limit per hour. Once it is exceeded, jobs fail until the hour has passed."""
HOUR_S: Final = 3_600.0
JOB_TIMEOUT_S: Final = 120.0
"""Job timeout. The prover process is killed when it expires."""
SHUTDOWN_TIMEOUT_S: Final = 5.0
POLL_INTERVAL_S: Final = 0.1
"""Cancellation poll interval. A signal handler cannot notify the waiting thread, which may already
hold the lock.
"""

type JobKey = tuple[int, int]
"""Job identifier: PID and request number."""


class Prover:
    """Runs jobs in a subprocess. `fileno` becomes readable when `take_results` has results.

    Args:
        directory, digests: The model store, and the models to load from it.
        memory_bytes: Memory limit of the subprocess. Exceeding it does not affect the node.
    """

    def __init__(
        self,
        directory: Path,
        digests: Sequence[str],
        environ: Mapping[str, str],
        *,
        memory_bytes: int,
    ) -> None:
        self._arguments = [str(memory_bytes), str(directory), *digests]
        self._environ = dict(environ)
        self._priority_jobs: deque[tuple[JobKey, Job]] = deque()
        self._lanes: dict[str, deque[tuple[JobKey, Job]]] = {}  # An empty lane is removed.
        self._done: deque[tuple[JobKey, JobResult]] = deque()
        self._running: JobKey | None = None
        self._changed = threading.Condition()
        self._crash_times: deque[float] = deque(maxlen=RESTARTS_MAX + 1)
        """Monotonic times of the prover's most recent crashes."""
        self._closing = False
        self._wake_read, self._wake_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._decoder = msgspec.msgpack.Decoder(JobResult)
        self._start()
        self._thread = threading.Thread(target=self._serve, name="maxwell-prover", daemon=True)
        self._thread.start()

    def fileno(self) -> int:
        return self._wake_read

    def submit(self, key: JobKey, job: Job, *, lane: str, first: bool = False) -> None:
        """Queues a job.

        Jobs are grouped by `lane`, and lanes are served round-robin so that one backlog cannot
        starve the others. Jobs with `first` set run ahead of all lanes.
        """
        with self._changed:
            if first:
                self._priority_jobs.append((key, job))
            else:
                self._lanes.setdefault(lane, deque()).append((key, job))
            self._changed.notify_all()

    def take_results(self) -> list[tuple[JobKey, JobResult]]:
        """Returns the results of jobs completed since the last call."""
        with contextlib.suppress(BlockingIOError):
            os.read(self._wake_read, 4096)
        with self._changed:
            done = list(self._done)
            self._done.clear()
        return done

    def cancel(self, key: JobKey) -> tuple[JobResult | None, bool]:
        """Cancels a job.

        Returns:
            The result if the job already finished, and whether it is still running. The caller must
                ignore the eventual result of a running job.
        """
        with self._changed:
            for waiting in (self._priority_jobs, *self._lanes.values()):
                for item in [item for item in waiting if item[0] == key]:
                    waiting.remove(item)
            self._lanes = {lane: jobs for lane, jobs in self._lanes.items() if jobs}
            for item in self._done:
                if item[0] == key:
                    self._done.remove(item)
                    return item[1], False
            return None, self._running == key

    def wait(self, key: JobKey, *, is_cancelled: Callable[[], bool] = bool) -> JobResult | None:
        """Blocks until a submitted job finishes, and consumes its result.

        `is_cancelled` is polled ten times per second so that a signal can interrupt the wait. If it
        returns true, this method returns None.
        """
        with self._changed:
            while not is_cancelled():
                for item in self._done:
                    if item[0] == key:
                        self._done.remove(item)
                        return item[1]
                self._changed.wait(POLL_INTERVAL_S)
        return None

    def cpu_ns(self) -> int:
        """Returns the running prover's CPU time.

        The time of provers that have exited is included in the CPU time of the node's children.
        """
        with self._changed:
            return 0 if self._process.returncode is not None else self._clock.read()

    def send_signal(self, number: int) -> None:
        if self._process.returncode is None:
            os.kill(self._process.pid, number)

    def close(self) -> None:
        """Kills the prover process and discards all unfinished jobs."""
        with self._changed:
            self._closing = True
            self._priority_jobs.clear()
            self._lanes.clear()
            self._changed.notify_all()
        with contextlib.suppress(OSError):
            self._pipe.shutdown(socket.SHUT_RDWR)
        self._thread.join(SHUTDOWN_TIMEOUT_S)
        with self._changed:
            self._reap()
        os.close(self._wake_read)
        os.close(self._wake_write)

    def _start(self) -> None:
        self._pipe, child_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        with child_socket:
            self._process = subprocess.Popen(  # noqa: S603 - fixed interpreter and module
                [
                    sys.executable,
                    "-m",
                    "maxwell.engine.inference.prover_main",
                    str(child_socket.fileno()),
                    *self._arguments,
                ],
                pass_fds=(child_socket.fileno(),),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                env=self._environ,
                process_group=0,  # Stay in the same session; see `engine.runner.job_control`.
            )
        self._pipe.settimeout(JOB_TIMEOUT_S)
        self._clock = ProcessCpuClock(self._process.pid)

    def _reap(self) -> None:
        """Kills and reaps the prover. The caller holds the lock to block reads of the CPU clock."""
        self._pipe.close()
        self._process.kill()
        self._process.wait()

    def _next(self) -> tuple[JobKey, Job]:
        """Pops the next job: priority jobs first, then the other queues in round-robin order."""
        if self._priority_jobs:
            return self._priority_jobs.popleft()
        lane = next(iter(self._lanes))
        jobs = self._lanes.pop(lane)
        item = jobs.popleft()
        if jobs:
            self._lanes[lane] = jobs
        return item

    def _serve(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._priority_jobs or self._lanes or self._closing)
                if self._closing:
                    return
                key, job = self._next()
                self._running = key
            try:
                done = self._execute(job)
            except Exception as error:
                # Report the failure to the waiting caller and keep this thread alive.
                done = JobResult(
                    cpu_ns=0, code="MX1730", why=f"{type(error).__name__}: {error}"[:300]
                )
            with self._changed:
                self._running = None
                self._done.append((key, done))
                self._changed.notify_all()
                if self._closing:
                    return
                # A full pipe is readable already.
                with contextlib.suppress(BlockingIOError):
                    os.write(self._wake_write, b"\0")

    def _execute(self, job: Job) -> JobResult:
        now_s = time.monotonic()  # noqa: TID251 - times a real process
        if len(self._crash_times) > RESTARTS_MAX and now_s - self._crash_times[0] < HOUR_S:
            return JobResult(cpu_ns=0, code="MX1730", why="the prover crashed too often")
        if self._process.returncode is not None:
            with self._changed:
                self._start()  # Retry the restart that failed after the last crash.
        before_ns = self.cpu_ns()
        try:
            send(self._pipe, job)
            done = receive(self._pipe, self._decoder)
        except (OSError, ValueError) as error:
            with self._changed:
                spent_ns = max(0, self._clock.read() - before_ns)
                if not self._closing:
                    self._reap()
                    self._crash_times.append(now_s)
                    # If the restart fails, the next job retries it and reports the error.
                    with contextlib.suppress(OSError):
                        self._start()
            return JobResult(cpu_ns=spent_ns, code="MX1730", why=f"the prover died: {error}"[:300])
        return done
