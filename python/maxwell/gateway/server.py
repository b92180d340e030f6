"""The gateway's HTTP server: finds the job that a request belongs to.

On the TCP listener, the key selects the job. A sandboxed job also has its own Unix socket, which
accepts no other job's keys. Jobs share only the published rates and the engine's proxy and
certificate settings; everything else is in a `JobServer`.
"""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.gateway.billing_ipc import Close
from maxwell.gateway.budget_client import BudgetClient
from maxwell.gateway.connections import Connection, ConnectionGroup, DescriptorPool
from maxwell.gateway.control_channel import ControlChannel
from maxwell.gateway.environment import KEY_PREFIX, job_prefix
from maxwell.gateway.error_responses import Refusal
from maxwell.gateway.http_helpers import KEY_HEADERS, refusal_response
from maxwell.gateway.job_limits import BufferPool
from maxwell.gateway.job_server import JobServer, invalid_key
from maxwell.gateway.published_rates import load
from maxwell.gateway.routes import find_route
from maxwell.util.tls_context import verifying_context

if TYPE_CHECKING:
    import socket

    from aiohttp import web

    from maxwell.gateway.billing_ipc import Setup

_UNIDENTIFIED_MAX: Final = 4_096
"""Requests with an unknown key that may wait for the engine, which can be suspended."""
_THREADS_MAX: Final = 64
"""Threads for DNS look-ups. A job makes at most one per provider at a time."""


class Server:
    """Serves the jobs that the engine has announced."""

    def __init__(self, channel: ControlChannel) -> None:
        self._channel = channel
        self._tls = cache(verifying_context)
        self._buffers = BufferPool()
        self._descriptors = DescriptorPool()
        self._jobs: dict[int, JobServer] = {}
        self._by_prefix: dict[str, JobServer] = {}
        self._socket_paths: dict[int, str] = {}
        self._closing: set[asyncio.Task[None]] = set()
        self._unidentified = 0
        self._loading: asyncio.Future[None] | None = None

    async def serve(self, listener: socket.socket) -> None:
        """Serves until the engine disconnects."""
        anonymous = ConnectionGroup(self._descriptors, is_anonymous=True)
        listening = asyncio.create_task(self._listen(anonymous, listener))
        try:
            await self._channel.run(self._on_message)
        finally:
            listening.cancel()
            anonymous.close()
            listener.close()
            for path in map(Path, self._socket_paths.values()):
                # The engine was killed, or it would have closed these jobs.
                with suppress(OSError):
                    path.unlink()
                    path.parent.rmdir()
            for number in list(self._jobs):
                self._on_message(number, Close())
            await asyncio.gather(*self._closing, *filter(None, [self._loading]))

    async def _listen(self, anonymous: ConnectionGroup, listener: socket.socket) -> None:
        # Clients of jobs that are not yet announced would displace each other from the group.
        await self._channel.sync()
        anonymous.listen(listener, partial(self._handle, None))

    def _on_message(self, number: int, message: Setup | Close) -> None:
        if not isinstance(message, Close):
            self._open(number, message)
            return
        self._socket_paths.pop(number, None)
        if (job := self._jobs.pop(number, None)) is None:
            return  # The job ended before it was announced.
        if self._by_prefix.get(job.key_prefix) is job:
            del self._by_prefix[job.key_prefix]
        task = asyncio.create_task(job.close())
        self._closing.add(task)
        task.add_done_callback(self._closing.discard)

    def _open(self, number: int, setup: Setup) -> None:
        job = self._jobs[number] = JobServer(
            setup, BudgetClient(self._channel, number), self._tls, self._buffers, self._descriptors
        )
        if not setup.is_key_restored:
            self._by_prefix[job.key_prefix] = job
        if setup.is_confined and (listener := self._channel.take_listener()) is not None:
            self._socket_paths[number] = listener.getsockname()
            job.connections.listen(listener, partial(self._handle, number))
        # Registered transformers need no price data.
        if setup.providers and self._loading is None:
            self._loading = asyncio.get_running_loop().run_in_executor(None, load)

    async def _handle(self, number: int | None, request: web.BaseRequest) -> web.StreamResponse:
        """Serves a request. `number` is the job whose Unix socket received it, if any."""
        route = find_route(request.method, request.path)
        key = _gateway_key(request) or route.key
        connection = request.protocol
        assert isinstance(connection, Connection)
        connection.begin_request()
        try:
            job = await self._find_job(key) if number is None else self._jobs.get(number)
            if job is None or not job.accepts(key):
                raise invalid_key()
            job.connections.adopt(connection)
        except Refusal as refusal:
            response = refusal_response(refusal, route.protocol)
            response.force_close()
            return response
        response = await job.handle(request, route, key)
        connection.end_with(response)
        return response

    async def _find_job(self, key: str) -> JobServer | None:
        prefix = job_prefix(key)
        if key and prefix not in self._by_prefix:
            # A new job's first request can overtake its `Setup`.
            if self._unidentified >= _UNIDENTIFIED_MAX:
                raise Refusal("busy", "too many requests have unknown API keys")
            self._unidentified += 1
            try:
                await self._channel.sync()
            finally:
                self._unidentified -= 1
        return self._by_prefix.get(prefix)


def _gateway_key(request: web.BaseRequest) -> str:
    """Extracts the gateway key from a request's authentication headers or query string."""
    values = [request.headers.get(name, "") for name in KEY_HEADERS]
    words = " ".join([*values, request.query.get("key", "")]).split()
    return next((word for word in words if word.startswith(KEY_PREFIX)), "")


def run(control: socket.socket, listener: socket.socket) -> None:
    """Serves until the control socket is closed."""
    asyncio.run(_serve(control, listener))


async def _serve(control: socket.socket, listener: socket.socket) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(_THREADS_MAX))
    channel = ControlChannel(control)
    try:
        await Server(channel).serve(listener)
    finally:
        channel.close()
