"""Processes large JSON bodies in child processes.

Decoding holds the interpreter lock, so a thread would still stall every job's calls. A forked child
gets its input without a copy, and the decoded objects never enter the gateway's heap.
"""

from __future__ import annotations

import asyncio
import ctypes  # noqa: F401  # pyright: ignore[reportUnusedImport] - a child must not import it
import gc
import os
import pickle
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NoReturn

from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.parsing.json_values import complexity, is_too_complex
from maxwell.gateway.worker.serving.job_limits import current_job
from maxwell.util.syscalls import close_all_except

if TYPE_CHECKING:
    from collections.abc import Callable

INLINE_BYTES_MAX: Final = 2 << 20
INLINE_COMPLEXITY_MAX: Final = 100_000
"""Processing a body at either limit takes about as long as forking a few children."""
CHILDREN_MAX: Final = 4
_NICENESS: Final = 10

_children: Final = ThreadPoolExecutor(CHILDREN_MAX)
"""Each thread waits for one child. A job uses one at a time, so jobs take turns."""


def is_large(data: bytes) -> bool:
    """Returns whether processing a JSON body in the event loop would delay other jobs."""
    return len(data) > INLINE_BYTES_MAX or is_too_complex(data, INLINE_COMPLEXITY_MAX)


def complexity_if_small(data: bytes) -> int | None:
    """Returns the complexity of a JSON body, or None if it `is_large`."""
    if len(data) > INLINE_BYTES_MAX:
        return None
    found = complexity(data)
    return found if found <= INLINE_COMPLEXITY_MAX else None


async def offload_if_large[Result](data: bytes, work: Callable[[], Result]) -> Result:
    """Calls `work`, through `offload` if `data` is large."""
    return await offload(work) if is_large(data) else work()


async def offload[Result](work: Callable[[], Result]) -> Result:
    """Calls `work` in a child process, and returns its result or raises its exception.

    The result must be picklable and have few objects. `work` must not do I/O or take locks.

    Raises:
        Refusal: the child was killed.
    """
    job = current_job()
    async with job.offloading:
        job.pool.offloading_jobs += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(_children, _call_in_child, work)
        finally:
            job.pool.offloading_jobs -= 1


def _call_in_child[Result](work: Callable[[], Result]) -> Result:
    try:
        pid, pipe = _fork(work)
    except OSError:
        return work()  # A delay is better than losing a response that has been paid for.
    try:
        with open(pipe, "rb") as stream:
            result, error = pickle.load(stream)  # noqa: S301 - written by this program
    except EOFError, pickle.UnpicklingError:
        raise Refusal("unreachable", "the process that parsed a large body was killed") from None
    finally:
        with suppress(ChildProcessError):
            os.waitpid(pid, 0)
    if error is not None:
        raise error
    return result


def _fork(work: Callable[[], object]) -> tuple[int, int]:
    """Starts a child, and returns its ID and the pipe that carries its result."""
    reader, writer = os.pipe()
    try:
        if (pid := os.fork()) == 0:
            _run_child(work, writer)
    except OSError:
        os.close(reader)
        raise
    finally:
        os.close(writer)
    return pid, reader


def _run_child(work: Callable[[], object], writer: int) -> NoReturn:
    try:
        gc.disable()
        # Clients and the engine must see a connection end as soon as the gateway closes it.
        close_all_except([writer])
        os.nice(_NICENESS)
        try:
            outcome = work(), None
        except Exception as error:
            outcome = None, error
        with open(writer, "wb") as stream:
            pickle.dump(outcome, stream)
    finally:
        os._exit(0)
