"""Runs slow work in threads that do not delay the process's exit."""

from __future__ import annotations

import errno
import os
import threading
from collections import deque
from typing import TYPE_CHECKING, Final

from maxwell.errors import InternalError, MaxwellError

if TYPE_CHECKING:
    from collections.abc import Callable

THREADS_MAX: Final = 64
"""Most threads wait for a lock on an image or template, so this exceeds the number of cores."""


class BackgroundPool:
    """Runs each task in its own daemon thread, and queues tasks beyond `THREADS_MAX`.

    `ThreadPoolExecutor` joins its threads at exit, so an image build would block shutdown.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._tasks: deque[Callable[[], None]] = deque()
        self._threads = 0

    def submit(self, task: Callable[[], None]) -> None:
        """Queues a task, which must handle its own exceptions.

        Raises:
            OSError: no thread is running, and the process limit allows none.
        """
        with self._lock:
            self._tasks.append(task)
            if self._threads == THREADS_MAX:
                return
            try:
                threading.Thread(target=self._run, name="background", daemon=True).start()
            except RuntimeError:
                if not self._threads:
                    self._tasks.pop()
                    raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN)) from None
            else:
                self._threads += 1

    def cancel(self) -> None:
        """Discards the tasks that have not started."""
        with self._lock:
            self._tasks.clear()

    def _run(self) -> None:
        while True:
            with self._lock:
                if not self._tasks:
                    self._threads -= 1
                    return
                task = self._tasks.popleft()
            task()


def result_or_error[T](work: Callable[[], T], activity: str) -> T | OSError | MaxwellError:
    """Runs a background task. Any other exception becomes an `InternalError` about `activity`."""
    try:
        return work()
    except (OSError, MaxwellError) as error:
        return error
    except Exception as error:
        return InternalError(f"{activity}: {type(error).__name__}: {error}")
