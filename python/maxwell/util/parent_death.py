"""Ties a helper process's lifetime to its parent's."""

from __future__ import annotations

import ctypes
import fcntl
import os
import select
import signal
from typing import Final

_PR_SET_PDEATHSIG: Final = 1


def die_with_parent(parent: int, number: int = signal.SIGKILL) -> bool:
    """Requests a signal when the thread that started this process exits.

    Returns False if the process `parent` has already exited.
    """
    ctypes.CDLL(None, use_errno=True).prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0)
    return os.getppid() == parent


def die_with_pipe(descriptor: int) -> bool:
    """Requests SIGKILL when the last writer closes a pipe; returns False if it already has."""
    fcntl.fcntl(descriptor, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(descriptor, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_ASYNC)
    poll = select.poll()
    poll.register(descriptor, select.POLLHUP)
    return not poll.poll(0)
