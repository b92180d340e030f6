"""Serves the shared copy of a batch, which a process of its own makes and signs.

That keeps the work and its libraries out of the API process. It reads the batch as the operator, so
the caller must have checked that the client may read it.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import ConfigError, InternalError, NodeError
from maxwell.node.http.responses import ClosingStreamingResponse
from maxwell.records.api.models import TAR_TYPE, Error

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from starlette.responses import Response

COPIES_AT_ONCE_MAX: Final = 2
"""Each takes a core, and as much temporary space as its batch's logs."""
_CHUNK_BYTES: Final = 1 << 16


async def copy_response(
    state: Path, batch: str, slots: asyncio.Semaphore, *, with_judge: bool
) -> Response:
    """Responds once the copy is complete, so that a failure has a status of its own."""
    await slots.acquire()
    with ExitStack() as cleanup:
        cleanup.callback(slots.release)
        directory = cleanup.enter_context(
            TemporaryDirectory(prefix="maxwell-copy-", ignore_cleanup_errors=True)
        )
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", "maxwell.cli.batch_copy_main"),
            *(str(state), batch, directory, *(["--with-judge"] if with_judge else [])),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
        )
        cleanup.callback(_stop, process)
        archive = process.stdout
        assert archive is not None, "BUG: no pipe"
        if not (first := await archive.read(_CHUNK_BYTES)):
            await process.wait()
            raise _failure(Path(directory, "error"))

        async def chunks() -> AsyncIterator[bytes]:
            yield first
            while data := await archive.read(_CHUNK_BYTES):
                yield data

        return ClosingStreamingResponse(chunks(), TAR_TYPE, cleanup.pop_all().close)


def _stop(process: asyncio.subprocess.Process) -> None:
    with suppress(ProcessLookupError):
        process.kill()


def _failure(path: Path) -> Exception:
    try:
        error = msgspec.json.decode(path.read_bytes(), type=Error)
    except FileNotFoundError:
        return InternalError("the node failed to make the copy; its log has the reason")
    kind = ConfigError if error.code.startswith("MX1") else NodeError
    return kind(error.message, code=error.code, hint=error.hint)
