"""Starts, reuses and kills the worker processes that run a job's transformers.

A worker runs one call at a time, so its CPU time is exactly that call's cost. Killing it is the
only way to interrupt a proof, and does not affect other calls.

The number of workers is limited across all the jobs of a node. Workers can outlive a gateway that
crashes, so the limit uses `flock` on files in one directory. A worker inherits the lock on one slot
file, which the kernel releases when the worker exits. The job that is next in line locks the queue
file, which tells the others to evict idle workers.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import asynccontextmanager, nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.gateway.shared.environment import without_keys
from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.shared.server_processes import process_tree
from maxwell.gateway.worker.model_servers.transformers.worker_protocol import (
    FRAME_BYTES_MAX,
    Failed,
    Finished,
    Job,
    Reply,
    encode,
    reply_decoder,
)
from maxwell.util.file_locks import is_locked
from maxwell.util.framing import HEADER_BYTES, body_length

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Sequence

    from maxwell.gateway.shared.billing_ipc import ServedTransformer

WORKERS_MAX: Final = 3
"""Each worker loads a model. At most one is proving, so two remain for other calls."""
CALLS_MAX: Final = 128
"""Running and queued calls. Each holds a request of at most 4 MiB."""
IDLE_TIMEOUT_S: Final = 60.0
"""Idle workers pay no rent, so they do not keep their memory for long."""
_IDLE_CHECK_S: Final = 0.25
"""How often an idle worker checks whether another job needs its slot."""
_READ_BYTES: Final = 1 << 18
WAIT_TIMEOUT_S: Final = 300.0
"""Half the OpenAI SDK's request timeout, which leaves time for the call itself."""
_RETRY_S: Final = 0.05
_QUEUE_FILE: Final = "queue"


class Worker:
    """A process that runs jobs on one model. Implements `CpuMeter` for the call that uses it.

    Args:
        node_slot: the result of `acquire_slot`, which the process inherits.

    Raises:
        OSError: the process could not be started.
    """

    def __init__(self, model: ServedTransformer, node_slot: int | None) -> None:
        self.model = model
        self._socket, child_end = socket.socketpair()
        try:
            self._process = _spawn(model, child_end.fileno(), node_slot)
        except OSError:
            self._socket.close()
            raise
        finally:
            child_end.close()
        self._socket.setblocking(False)
        # Chat templates are rendered in child processes.
        self._tree = process_tree(self._process.pid)
        self._used_ns = self._billed_ns = 0
        self._is_busy = False
        self.is_killed = False

    @property
    def is_usable(self) -> bool:
        """Whether the process is running. Does not reap it, so its PID stays reserved."""
        flags = os.WEXITED | os.WNOHANG | os.WNOWAIT
        return not self.is_killed and os.waitid(os.P_PID, self._process.pid, flags) is None

    async def send(self, job: Job) -> None:
        """Starts a job. Raises `Refusal` if the process has exited."""
        self._is_busy = True
        try:
            await asyncio.get_running_loop().sock_sendall(self._socket, encode(job))
        except OSError as error:
            raise self._crash_error() from error

    async def receive(self) -> Reply:
        """Returns the job's next message. Raises `Refusal` if the process has exited."""
        try:
            length = body_length(await self._read(HEADER_BYTES), FRAME_BYTES_MAX)
            reply = reply_decoder.decode(await self._read(length))
        except (OSError, ValueError, msgspec.DecodeError) as error:
            raise self._crash_error() from error
        self._is_busy = not isinstance(reply, Finished | Failed)
        return reply

    def poll(self) -> int:
        """Returns the CPU time that no earlier call has paid for, including start-up."""
        self._used_ns = max(self._used_ns, self._tree.cpu_ns())
        return self._used_ns - self._billed_ns

    def close(self) -> int:
        """Ends a call and returns its CPU time. Kills the process if the job is unfinished."""
        cpu_ns = self.poll()
        self._billed_ns += cpu_ns
        if self._is_busy:
            self.kill()
        return cpu_ns

    def kill(self) -> None:
        """Kills the process and reaps it in the background. Idempotent."""
        if not self.is_killed:
            self.is_killed = True
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)
            asyncio.get_running_loop().run_in_executor(None, self._process.wait)
            self._socket.close()

    async def _read(self, count: int) -> bytearray:
        data, loop = bytearray(), asyncio.get_running_loop()
        while len(data) < count:
            part = await loop.sock_recv(self._socket, min(_READ_BYTES, count - len(data)))
            if not part:
                raise ConnectionResetError
            data += part
        return data

    def _crash_error(self) -> Refusal:
        return Refusal(
            "failed",
            f"the worker process of {self.model.name!r} exited; it may have exceeded its memory "
            f"limit of {self.model.memory_bytes >> 20:,} MiB",
            is_recorded=True,
        )


def _spawn(
    model: ServedTransformer, descriptor: int, node_slot: int | None
) -> subprocess.Popen[bytes]:
    arguments = (os.getpid(), descriptor, model.memory_bytes, model.directory)
    threads = {
        "RAYON_NUM_THREADS": str(model.threads),
        "OPENBLAS_NUM_THREADS": "1",
        "TOKENIZERS_PARALLELISM": "false",
    }
    return subprocess.Popen(  # noqa: S603 - the arguments are trusted
        [sys.executable, "-P", "-m", f"{__package__}.worker_main", *map(str, arguments)],
        pass_fds=(descriptor,) if node_slot is None else (descriptor, node_slot),
        stdin=subprocess.DEVNULL,
        env=without_keys(os.environ) | threads,
        process_group=0,
    )


class WorkerPool:
    """Limits the number of workers, and keeps idle ones for later calls."""

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(WORKERS_MAX)
        self._proof_slot = asyncio.Lock()
        self._idle: dict[Worker, asyncio.TimerHandle] = {}
        """Idle workers and their timers, least recently used first."""
        self._calls = 0
        self._taken = 0

    @asynccontextmanager
    async def slot(self, *, is_proof: bool) -> AsyncGenerator[None]:
        """Waits in FIFO order until a call may take a worker.

        Raises:
            Refusal: too many calls are queued.
        """
        if self._calls >= CALLS_MAX:
            raise Refusal("busy", f"too many calls to registered models (maximum {CALLS_MAX})")
        self._calls += 1
        try:
            async with self._proof_slot if is_proof else nullcontext(), self._slots:
                yield
        finally:
            self._calls -= 1

    async def take(self, model: ServedTransformer) -> Worker:
        """Returns an idle or new worker. The caller holds a slot, and must call `release`.

        Raises:
            Refusal: the node's workers remained in use.
            OSError: the process could not be started.
        """
        for worker in [worker for worker in self._idle if not worker.is_usable]:
            self._evict(worker)
        worker = next((w for w in reversed(self._idle) if w.model.digest == model.digest), None)
        if worker is not None:
            self._idle.pop(worker).cancel()
            self._taken += 1
            return worker
        if self._taken + len(self._idle) >= WORKERS_MAX:
            self._evict(next(iter(self._idle)))
        self._taken += 1
        node_slot = None
        try:
            node_slot = await acquire_slot(model)
            return Worker(model, node_slot)
        except BaseException:
            self._taken -= 1
            raise
        finally:
            if node_slot is not None:
                os.close(node_slot)

    def release(self, worker: Worker) -> None:
        """Returns a worker after its call has been settled."""
        self._taken -= 1
        if not worker.is_killed:
            self._keep_idle(worker, asyncio.get_running_loop().time() + IDLE_TIMEOUT_S)

    def close(self) -> None:
        """Kills the idle workers. Call it after all calls have ended."""
        for worker in list(self._idle):
            self._evict(worker)

    def _keep_idle(self, worker: Worker, deadline: float) -> None:
        """Keeps a worker until `deadline`, or until a call is waiting for its node slot."""
        loop = asyncio.get_running_loop()
        if loop.time() >= deadline or is_slot_wanted(worker.model):
            self._evict(worker)
        else:
            self._idle[worker] = loop.call_later(_IDLE_CHECK_S, self._keep_idle, worker, deadline)

    def _evict(self, worker: Worker) -> None:
        if (timer := self._idle.pop(worker, None)) is not None:
            timer.cancel()
        worker.kill()


async def acquire_slot(model: ServedTransformer) -> int | None:
    """Waits for a free slot and returns its locked descriptor, or None if there is no limit.

    Raises:
        Refusal: no slot became free in time.
        OSError: a lock file cannot be opened.
    """
    if not model.slots_directory:
        return None
    directory, deadline = Path(model.slots_directory), time.monotonic() + WAIT_TIMEOUT_S
    slots = [directory / str(number) for number in range(model.slot_count)]

    async def lock_any(paths: Sequence[Path]) -> int:
        while True:
            for path in paths:
                if (descriptor := _try_lock(path)) is not None:
                    return descriptor
            if time.monotonic() >= deadline:
                raise Refusal("busy", f"all {len(slots)} workers for registered models are in use")
            await asyncio.sleep(_RETRY_S)

    queue = await lock_any([directory / _QUEUE_FILE])
    try:
        return await lock_any(slots)
    finally:
        os.close(queue)


def is_slot_wanted(model: ServedTransformer) -> bool:
    if not model.slots_directory:
        return False
    try:
        return is_locked(Path(model.slots_directory) / _QUEUE_FILE)
    except OSError:
        return False


def _try_lock(path: Path) -> int | None:
    descriptor = os.open(path, os.O_RDONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(descriptor)
        if isinstance(error, BlockingIOError):
            return None
        raise
    return descriptor
