"""Passes results from background threads to a loop that polls file descriptors."""

from __future__ import annotations

import socket
from collections import deque
from contextlib import suppress


class ResultQueue[T]:
    """A thread-safe queue whose `fileno` becomes readable when it has results."""

    def __init__(self) -> None:
        self._results: deque[T] = deque()
        # A thread may outlive the queue. Unlike a bare descriptor, a closed socket is never reused.
        self._wakeup, self._waker = socket.socketpair(
            type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK
        )

    def fileno(self) -> int:
        return self._wakeup.fileno()

    def put(self, result: T) -> None:
        self._results.append(result)
        with suppress(OSError):  # The socket is full or closed.
            self._waker.send(b"!")

    def take(self) -> list[T]:
        """Returns the results added since the last call."""
        with suppress(BlockingIOError):
            self._wakeup.recv(4_096)
        return [self._results.popleft() for _ in range(len(self._results))]

    def close(self) -> None:
        self._wakeup.close()
        self._waker.close()
