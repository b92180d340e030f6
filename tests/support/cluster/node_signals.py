"""Sends signals to all processes of a node."""

from __future__ import annotations

import os
import signal
from contextlib import suppress

from support.program import children_of


def freeze(pid: int) -> list[int]:
    """Stops a process and its descendants, parents first, and returns their IDs."""
    send([pid], signal.SIGSTOP)
    return [pid, *(found for child in children_of(pid) for found in freeze(child))]


def send(pids: list[int], number: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)
