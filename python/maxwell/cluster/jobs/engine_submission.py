"""Submits an attempt to the local engine, so that an error means that it will not run."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from maxwell.errors import MaxwellError
from maxwell.node.rpc import messages

if TYPE_CHECKING:
    from maxwell.node.http.engine_client import EngineClient, ProcessWatch

UNWRITABLE: Final = "MX2007"
_COMMIT_POLL_S: Final = 1.0


async def latest_pid(engine: EngineClient, name: str, *, awaits_admission: bool = False) -> int:
    """Returns the ID of the engine's latest process with a name, or 0."""
    lookup = messages.GetProcess(name, awaits_admission, suggests=False)
    try:
        listing = await engine.request(lookup, messages.ProcessList)
    except MaxwellError:
        if engine.ended.is_set():
            raise
        return 0
    return next((process.pid for process in listing.processes if process.name == name), 0)


async def submit_attempt(
    engine: EngineClient, request: messages.Submit, earlier_pid: int
) -> ProcessWatch:
    """Starts a process and watches it. `earlier_pid` is its name's `latest_pid` beforehand."""
    name = request.processes[0].name
    while True:
        try:
            return await engine.submit(request)
        except MaxwellError as error:
            if error.code != UNWRITABLE or await latest_pid(engine, name) in (0, earlier_pid):
                raise
        # The engine could not commit the process, but keeps it and runs it once the disk has space.
        # Until then, a crash would reuse its ID. Repeating a submission adds no second process.
        await asyncio.sleep(_COMMIT_POLL_S)
