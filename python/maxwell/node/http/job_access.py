"""Authorizes and opens the connections through which requests enter a job's sandbox."""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import ExitStack, suppress
from typing import TYPE_CHECKING, Final, Literal, NamedTuple

from maxwell.config.job_names import grant_id_of
from maxwell.errors import ConfigError, GrantError, MaxwellError, NodeError
from maxwell.node.async_tasks import spawn
from maxwell.node.http.exec_connection import ExecConnection
from maxwell.node.http.exec_slots import ExecSlots, Occupant
from maxwell.node.http.grant_auth import REQUEST_GRANT, is_tenant
from maxwell.node.rpc import messages

if TYPE_CHECKING:
    from starlette.requests import Request

    from maxwell.node.http.engine_client import EngineClient
    from maxwell.node.http.exec_slots import Pool
    from maxwell.records.api import models as api

type Feature = Literal["exec", "cp", "file access", "port access"]

START_TIMEOUT_S: Final = 120
"""Maximum wait for a job to be admitted. The boot of a VM does not count."""
GRANT_CHECK_S: Final = 1.0
"""Interval between checks of a connection's grant; the engine expires grants at the same rate."""
_RETRY_MIN_S: Final = 0.01
_RETRY_MAX_S: Final = 0.5


class JobConnection(NamedTuple):
    """A connection to a job's exec server. The caller must close `writer`."""

    process: api.Process
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter


class JobAccess:
    """Connects the current request to the sandbox of a job on this node."""

    def __init__(self, engine: EngineClient) -> None:
        self._engine = engine
        self._slots = ExecSlots()
        self._grant_checks: set[asyncio.Task[None]] = set()

    async def authorize(self, name: str, feature: Feature) -> api.Process:
        """Returns the status of an active job that the client may enter.

        Raises:
            MaxwellError: MX2002 if the job is missing, has exited or belongs to another grant,
                MX1009 if it has no sandbox, and MX1620 if the client's grant does not suffice.
        """
        return (await self._find(name, feature)).process

    async def reserve(self, name: str, feature: Feature, pool: Pool, stack: ExitStack) -> None:
        """Authorizes the client, and holds one of the job's slots until `stack` is closed."""
        found = await self._find(name, feature)
        process = found.process
        grant_id = grant_id_of(process.qualified_name or process.name)
        job = Occupant(name, process.pid, grant_id, found.is_tenant)
        stack.callback(await self._slots.acquire(pool, job))

    async def enter(
        self,
        request: Request,
        feature: Feature,
        pool: Pool,
        frames: bytes,
        stack: ExitStack,
        user: str = "",
    ) -> ExecConnection:
        """Sends `frames` to a new exec server in the request's job, until `stack` is closed."""
        name: str = request.path_params["name"]
        await self.reserve(name, feature, pool, stack)
        job = await self.connect(name, feature)
        connection = ExecConnection(job.reader, job.writer, frames, name, user)
        stack.callback(connection.close)
        return connection

    async def connect(self, name: str, feature: Feature) -> JobConnection:
        """Connects to a job once it has started. The reader fails if the client's grant ends.

        Raises:
            MaxwellError: as for `authorize`, or MX2005 if the job is paused or does not start.
        """
        deadline_s, delay_s = self._engine.clock.monotonic_s() + START_TIMEOUT_S, _RETRY_MIN_S
        while True:
            found = await self._find(name, feature)
            _require_unpaused(found.process, name)
            if found.path and (connected := _try_connect(found.path)) is not None:
                break
            if self._engine.clock.monotonic_s() >= deadline_s:
                raise not_ready_error(name)
            await asyncio.sleep(delay_s)
            delay_s = min(2 * delay_s, _RETRY_MAX_S)
        reader, writer = await asyncio.open_unix_connection(sock=connected)
        connection = JobConnection(found.process, reader, writer)
        if REQUEST_GRANT.get():
            spawn(self._grant_checks, self._abort_when_grant_ends(connection))
        return connection

    async def _find(self, name: str, feature: Feature) -> messages.ExecSocket:
        found = await self._engine.request(messages.GetExecSocket(name), messages.ExecSocket)
        if not found.is_sandboxed:
            kind = "a Wasm module" if found.process.kind == "module" else "an unconfined command"
            raise ConfigError(
                f"{feature} is not supported for {name!r}, which is {kind}",
                code="MX1009",
                hint="submit a command with --vm or --confine",
            )
        # The owner's job may hold host directories, secrets and network access that a tenant lacks.
        if is_tenant() and not found.is_tenant:
            raise GrantError(
                f"a grant does not permit {feature} in {name!r}, which the node's owner submitted",
                hint="submit your own job with --vm; the owner can unset MAXWELL_GRANT",
            )
        return found

    async def _abort_when_grant_ends(self, connection: JobConnection) -> None:
        """Ends access promptly, although the job itself gets a grace period."""
        try:
            await asyncio.sleep(GRANT_CHECK_S)
            while not connection.writer.is_closing():
                await self._engine.request(messages.ListGrants(), messages.GrantList)
                await asyncio.sleep(GRANT_CHECK_S)
        except MaxwellError as error:
            connection.reader.set_exception(error)
            if not connection.writer.is_closing():
                connection.writer.transport.abort()


def not_ready_error(name: str) -> NodeError:
    return NodeError(
        f"process {name!r} is not ready after {START_TIMEOUT_S} s",
        code="MX2005",
        hint=f"run `maxwell why {name}` for details",
    )


def _require_unpaused(process: api.Process, name: str) -> None:
    if process.paused_by_user:
        hint = f"resume it with `maxwell resume {name}`"
    elif process.paused or process.vm_state == "held":
        hint = f"run `maxwell why {name}` to see what it is waiting for"
    else:
        return
    raise NodeError(f"process {name!r} is paused", code="MX2005", hint=hint)


def _try_connect(path: str) -> socket.socket | None:
    """Connects without blocking; returns None if the listener is absent or its backlog is full.

    asyncio's own `connect` mistakes a full backlog of a Unix socket for success.
    """
    with suppress(FileNotFoundError, ConnectionError, BlockingIOError), ExitStack() as on_failure:
        connection = on_failure.enter_context(socket.socket(socket.AF_UNIX))
        connection.setblocking(False)
        descriptor = os.open(path, os.O_PATH)  # The path may be too long for a socket address.
        try:
            connection.connect(f"/proc/self/fd/{descriptor}")
        finally:
            os.close(descriptor)
        on_failure.pop_all()
        return connection
    return None
