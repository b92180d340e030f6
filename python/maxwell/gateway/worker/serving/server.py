"""A gateway worker's HTTP server: finds the job that a request belongs to.

On the TCP listener, the key selects the job. A sandboxed job also has its own Unix socket, which
selects the job itself, and accepts only its keys and its `OwnerKeys`. Jobs share only the published
rates, the engine's proxy and certificate settings and what is in `Shared`; everything else is in a
`JobServer`.
"""

from __future__ import annotations

import asyncio
import selectors
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import cache, lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Final

from maxwell.gateway.shared.billing_ipc import (
    NO_JOB,
    Close,
    Elsewhere,
    Handover,
    Load,
    OwnerKeys,
    RestartTranscript,
    Retire,
    Setup,
)
from maxwell.gateway.shared.environment import KEY_PREFIX, job_prefix
from maxwell.gateway.shared.error_responses import Refusal
from maxwell.gateway.worker.calls.flex_policy import FlexShortages
from maxwell.gateway.worker.http_client.pacing import StreamPoller
from maxwell.gateway.worker.http_client.pool import IdleLimits, UpstreamPool
from maxwell.gateway.worker.parsing.offload import CHILDREN_MAX
from maxwell.gateway.worker.pricing.published_rates import load
from maxwell.gateway.worker.serving.client_response import ClientResponse
from maxwell.gateway.worker.serving.connections import ConnectionGroup, DescriptorPool
from maxwell.gateway.worker.serving.control_channel import ControlChannel
from maxwell.gateway.worker.serving.http_helpers import KEY_HEADERS, refusal_response
from maxwell.gateway.worker.serving.job_limits import BufferPool
from maxwell.gateway.worker.serving.job_server import JobServer, Shared, invalid_key
from maxwell.gateway.worker.serving.routes import find_route
from maxwell.gateway.worker.serving.turns import Turns
from maxwell.util.proxy_variables import find_proxy
from maxwell.util.tls_context import provider_context

if TYPE_CHECKING:
    from collections.abc import Callable

    from maxwell.gateway.shared.billing_ipc import Instruction
    from maxwell.gateway.shared.doorbell import Doorbell
    from maxwell.gateway.worker.serving.client_connection import Connection
    from maxwell.gateway.worker.serving.request_parser import Request

_UNIDENTIFIED_MAX: Final = 4_096
"""Requests with an unknown key that may wait for the engine, which can be suspended."""
_THREADS_MAX: Final = 64
"""Threads for DNS look-ups. A job makes at most one per provider at a time."""
_RETIRE_S: Final = 0.5
_LAST_REPLIES_S_MAX: Final = 3_600
"""How long a worker may outlive its engine. That is the limit for any abandoned reply."""
WINDOW_S: Final = 1.0
_POLL_INTERVAL_S: Final = 0.000_2
"""A loop that has work polls no more often. Most iterations are short."""


class LoadMeter(selectors.EpollSelector):
    """An event loop's selector. Waiting for a core counts as work, because it delays calls too.

    An idle worker reports nothing.

    Attributes:
        streams: reads streams while the loop waits.
        on_window: gets the busy percentage of each window, which lasts at least `WINDOW_S`.
        idle_count: how often the loop has had nothing left to run.
    """

    def __init__(self) -> None:
        super().__init__()
        self.streams: Final = StreamPoller()
        self.on_window: Callable[[int], None] = lambda _: None
        self._opened_at = self._woken_at = self._polled_at = time.monotonic()
        self._busy_s = 0.0
        self.idle_count = 0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        now = time.monotonic()
        if timeout == 0 and now - self._polled_at < _POLL_INTERVAL_S:
            return []
        self._busy_s += now - self._woken_at
        if (window_s := now - self._opened_at) >= WINDOW_S:
            self.on_window(round(100 * self._busy_s / window_s))
            self._opened_at, self._busy_s = now, 0.0
        self.idle_count += timeout != 0
        if self.streams:
            left_s = self._opened_at + WINDOW_S - now
            timeout = left_s if timeout is None else min(timeout, left_s)
            has_events, slept_s = self.streams.run(self.fileno(), max(0, timeout))
            self._woken_at, self._polled_at = now + slept_s, time.monotonic()
            return super().select(0) if has_events else []
        ready = super().select(timeout)
        self._woken_at = self._polled_at = now if timeout == 0 else time.monotonic()
        return ready


class Server:
    """Serves the jobs that the engine has given to this worker.

    All workers accept from one listener, so each knows every job's key prefix, and hands another
    worker's connections over through the engine. A closed job moves from `_jobs` to `_ended`.
    """

    def __init__(self, channel: ControlChannel, meter: LoadMeter) -> None:
        self._channel = channel
        self._meter = meter
        tls, descriptors = cache(provider_context), DescriptorPool()
        new_pool = partial(UpstreamPool, tls, descriptors, meter.streams, IdleLimits())
        turns = Turns(lambda: meter.idle_count)
        proxies = lru_cache(find_proxy)
        self._shared = Shared(
            new_pool, new_pool(), BufferPool(), descriptors, turns, proxies, FlexShortages()
        )
        self._anonymous = ConnectionGroup(self._shared.descriptors, is_anonymous=True)
        self._jobs: dict[int, JobServer] = {}
        self._prefixes: dict[int, str] = {}
        """The key prefix of each job, including other workers'."""
        self._by_prefix: dict[str, int] = {}
        self._socket_paths: dict[int, str] = {}
        self._closing: set[asyncio.Task[None]] = set()
        self._ended: dict[int, JobServer] = {}
        """The jobs whose last replies are being read."""
        self._retiring: asyncio.Task[None] | None = None
        self._unidentified = 0
        self._loading: asyncio.Future[None] | None = None

    async def serve(self, listener: socket.socket) -> None:
        """Serves until the engine disconnects, and then reads the replies that it can bill."""
        # Other workers can hand over connections before this one listens.
        self._anonymous.handler = partial(self._handle, None)
        listening = asyncio.create_task(self._listen(listener))
        try:
            await self._channel.run(self._on_message)
        finally:
            listening.cancel()
            self._meter.on_window = lambda _: None
            self._anonymous.close()
            listener.close()
            for path in map(Path, self._socket_paths.values()):
                # The engine was killed, or it would have closed these jobs.
                with suppress(OSError):
                    path.unlink()
                    path.parent.rmdir()
            if self._channel.leaves_usage:
                await self._read_last_replies()
            for number in [*self._jobs, *self._ended]:
                self._close(number)
            await asyncio.gather(*self._closing, *filter(None, [self._loading]))
            self._shared.tls_pool.close()

    async def _read_last_replies(self) -> None:
        """Ends each job as its exit would, so that only the calls that were sent go on."""
        for number in list(self._jobs):
            self._close(number, reads_replies=True)
        if self._closing:
            await asyncio.wait(self._closing, timeout=_LAST_REPLIES_S_MAX)

    async def _listen(self, listener: socket.socket) -> None:
        # Clients of jobs that are not yet announced would displace each other from the group.
        await self._channel.sync()
        self._anonymous.listen(listener, partial(self._handle, None))
        # An additional worker hears of the others' jobs before its own.
        is_added = bool(self._prefixes) and next(iter(self._prefixes)) not in self._jobs
        if is_added:
            self._shared.buffers.shrink()
        self._meter.on_window = self._report_load
        self._report_load(0)
        while is_added:  # noqa: ASYNC110 - reports show when the engine can do without it
            await asyncio.sleep(WINDOW_S)

    def _on_message(self, number: int, message: Instruction) -> None:
        match message:
            case Setup():
                self._open(number, message)
            case OwnerKeys(keys=keys):
                if (job := self._jobs.get(number)) is not None:
                    job.owner_keys = keys
            case RestartTranscript(is_on=is_on):
                if (job := self._jobs.get(number)) is not None:
                    job.restart_transcript(is_on=is_on)
            case Elsewhere(prefix=prefix):
                self._announce(number, prefix)
            case Close(reads_replies=reads_replies):
                self._close(number, reads_replies=reads_replies)
            case Handover(received=received):
                if (client := self._channel.take_attachment()) is not None:
                    self._take_over(number, client, received)
            case Retire():
                self._retiring = asyncio.create_task(self._retire())

    def _announce(self, number: int, prefix: str) -> None:
        self._prefixes[number] = prefix
        if prefix:
            self._by_prefix[prefix] = number

    def _open(self, number: int, setup: Setup) -> None:
        job = self._jobs[number] = JobServer(number, setup, self._channel, self._shared)
        self._announce(number, "" if setup.is_key_restored else job.key_prefix)
        if setup.is_confined and (listener := self._channel.take_attachment()) is not None:
            self._socket_paths[number] = listener.getsockname()
            job.connections.listen(listener, partial(self._handle, number))
        if setup.providers:  # Registered transformers need no price data.
            self._loading = self._loading or asyncio.get_running_loop().run_in_executor(None, load)

    def _close(self, number: int, *, reads_replies: bool = False) -> None:
        if self._by_prefix.get(prefix := self._prefixes.pop(number, "")) == number:
            del self._by_prefix[prefix]
        self._socket_paths.pop(number, None)
        if (job := self._jobs.pop(number, None)) is not None:
            task = asyncio.create_task(job.close())
            self._closing.add(task)
            task.add_done_callback(self._closing.discard)
            task.add_done_callback(lambda _: self._ended.pop(number, None))
            self._ended[number] = job
        if job := self._ended.get(number) if reads_replies else self._ended.pop(number, None):
            job.end(reads_replies=reads_replies)

    # Requests.

    async def _handle(self, owner: int | None, request: Request) -> ClientResponse:
        """Serves a request. `owner` is the job whose Unix socket received it, if any."""
        route = find_route(request.method, request.path)
        key = _gateway_key(request) or route.key
        connection = request.writer
        try:
            number = await self._find_job(key) if owner is None else owner
            if number not in self._jobs and number in self._prefixes and not connection.is_aborted:
                if not connection.can_hand_over:
                    raise Refusal("busy", "the request must be sent on a new connection")
                self._hand_over(number, connection)
            if connection.is_aborted:
                return ClientResponse()  # It is not sent.
            job = self._jobs.get(number)
            if job is not None and job.owner_keys and owner is not None:
                key = job.translate_owner_key(request, route, key)
            if job is None or not job.accepts(key):
                raise invalid_key()
            job.connections.adopt(connection)
        except Refusal as refusal:
            response = refusal_response(request, refusal, route.protocol)
            response.force_close()
            return response
        finally:
            connection.keep_request()
        return await job.handle(request, route, key)

    async def _find_job(self, key: str) -> int:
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
        return self._by_prefix.get(prefix, NO_JOB)

    # Cooperation with other workers.

    def _report_load(self, busy_percent: int) -> None:
        turns = self._shared.turns
        queued = max(0, self._shared.buffers.offloading_jobs - CHILDREN_MAX)
        wait_ms = round(turns.longest_wait_s * 1_000)
        report = Load(100 if queued else busy_percent, len(turns) + queued, wait_ms)
        turns.longest_wait_s = 0
        if not self._channel.is_blocked:
            self._channel.send(NO_JOB, report, can_wait=True)

    async def _retire(self) -> None:
        self._anonymous.stop_listening()
        await asyncio.sleep(_RETIRE_S)  # The accepted connections are being set up.
        for connection in self._anonymous.members:
            self._hand_over(NO_JOB, connection)
        await self._channel.sync()
        self._channel.stop()

    def _hand_over(self, number: int, connection: Connection) -> None:
        if (found := connection.hand_over()) is not None:
            self._channel.send(number, Handover(found[1]), found[0])

    def _take_over(self, number: int, client: socket.socket, received: bytes) -> None:
        is_tcp = client.family != socket.AF_UNIX
        if (job := self._jobs.get(number)) is not None and job.connections.has_room():
            job.connections.take(client, received, self._anonymous.handler if is_tcp else None)
        elif is_tcp and self._anonymous.has_room():
            self._anonymous.take(client, received)
        else:
            client.close()


def _gateway_key(request: Request) -> str:
    in_query = [value for name, value in request.query if name == "key"] if request.query else ()
    for text in filter(None, (*map(request.headers.get, KEY_HEADERS), *in_query[:1])):
        for word in text.split():
            if word.startswith(KEY_PREFIX):
                return word
    return ""


def run(
    control: socket.socket,
    listener: socket.socket,
    doorbell: Doorbell,
    usage_directory: Path | None = None,
) -> None:
    """Serves until the control socket is closed, or the worker is retired."""
    meter = LoadMeter()

    async def serve() -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(_THREADS_MAX))
        with closing(ControlChannel(control, doorbell, usage_directory)) as channel:
            await Server(channel, meter).serve(listener)

    asyncio.run(serve(), loop_factory=partial(asyncio.SelectorEventLoop, meter))
