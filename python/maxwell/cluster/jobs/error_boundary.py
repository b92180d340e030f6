"""Logs and contains unexpected errors, so that one job cannot take a node out of its cluster."""

from __future__ import annotations

import asyncio
import os
import sys
import traceback
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

from maxwell.errors import InternalError, MaxwellError, NodeError
from maxwell.util.printable_text import encodable

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Generator

RESTART_DELAY_S: Final = 5.0


def log(text: str) -> None:
    """Writes a line to the node's log, unless the log's disk is full."""
    with suppress(OSError):
        os.write(sys.stderr.fileno(), f"maxwell: {encodable(text)}\n".encode())


def as_job_error(error: Exception) -> MaxwellError:
    """Converts any exception to an error for the submitter, logging the traceback of a bug."""
    if isinstance(error, MaxwellError):
        error.message, error.hint = encodable(error.message), error.hint and encodable(error.hint)
        return error
    if isinstance(error, OSError):
        path = f": {str(error.filename)[-200:]!r}" if error.filename else ""
        return NodeError(encodable(f"{error.strerror or error}{path}"), code="MX2035")
    log("".join(traceback.format_exception(error)).rstrip())
    return InternalError(encodable(f"{type(error).__name__}: {error}"[:500]))


@contextmanager
def log_errors(action: str) -> Generator[None]:
    """Logs and suppresses any exception."""
    try:
        yield
    except Exception as error:
        log(f"{action} failed: {as_job_error(error).message}")


async def supervise(name: str, loop: Callable[[], Awaitable[None]]) -> None:
    """Runs a background loop, restarting it when it fails."""
    while True:
        with log_errors(name):
            return await loop()
        await asyncio.sleep(RESTART_DELAY_S)
