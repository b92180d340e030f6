"""The API process's RPC client for the engine, with event subscriptions.

Responses and events arrive in order on one channel. A response runs the callback of its request's
ID. An event wakes the *watches* of its process, and is queued for each *feed*, a client that
follows the whole node. Watches are registered while a message is handled, so none misses the next.
"""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from itertools import count
from typing import TYPE_CHECKING, Final

import msgspec

from maxwell.errors import MaxwellError, NodeError
from maxwell.node.http.grant_auth import REQUEST_GRANT
from maxwell.node.rpc.ledger_messages import LedgerChanged
from maxwell.node.rpc.messages import (
    TOO_LARGE,
    CallsChanged,
    Checkpoint,
    DeliverReplies,
    ErrorResult,
    GetProcess,
    LogAppended,
    ProcessChanged,
    ProcessList,
    Ready,
    Result,
    RpcRequest,
    RpcResponse,
    Sampled,
    SetSampling,
    SetSubscribed,
    SubmitResult,
    must_replicate,
)
from maxwell.node.rpc.reward_messages import ResultLines

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractAsyncContextManager

    from maxwell.node.rpc.channel import RpcChannel
    from maxwell.node.rpc.messages import EngineMessage, Operation, Submit
    from maxwell.records.api.models import Change, Process
    from maxwell.util.clock import Clock

FEED_LINES_MAX: Final = 10_000
FEED_BYTES_MAX: Final = 256 << 20
"""Maximum event backlog; slower subscribers are disconnected."""
_PAUSE_CHANGES: Final = ("paused", "resumed")


class ProcessWatch:
    """A subscription to the output and exit of one process.

    Attributes:
        process: the last known status, including the outcome after exit.
        is_lost: whether the engine stopped before the process exited.
    """

    def __init__(self, process: Process) -> None:
        self.process = process
        self.is_lost = False
        self._woken = asyncio.Event()

    def wake(self) -> None:
        self._woken.set()

    async def wait_for_update(self) -> None:
        """Waits until the process has written output or exited since the last call.

        Raises:
            NodeError: MX2000 if the engine has stopped.
        """
        await self._woken.wait()
        self._woken.clear()
        if self.is_lost:
            raise engine_stopped_error()

    @property
    def has_ended(self) -> bool:
        return self.process.outcome is not None


class EventQueue:
    """One subscriber's queue of JSON event lines, which are encoded once and shared.

    If `samples` is true, the subscriber also receives metrics once a second. `pauses` adds the
    changes `paused` and `resumed`, which released clients cannot decode.
    """

    def __init__(self, *, samples: bool, pauses: bool = False) -> None:
        self.pauses: Final = pauses
        self.samples: Final = samples
        self._changes: deque[bytes] = deque()
        self._changes_bytes = 0
        self._sample = b""
        self._has_overflowed = self._is_closed = False
        self._woken = asyncio.Event()

    def end(self) -> None:
        self._is_closed = True
        self._woken.set()

    def add(self, line: bytes, *, is_sample: bool = False) -> None:
        """Queues an event. A new sample replaces an unread sample."""
        if is_sample:
            self._sample = line
        elif not self._has_overflowed:
            self._changes.append(line)
            self._changes_bytes += len(line)
            if len(self._changes) > FEED_LINES_MAX or self._changes_bytes > FEED_BYTES_MAX:
                self._has_overflowed = True
                self._changes.clear()
        self._woken.set()

    async def take(self) -> bytes | None:
        """Waits for events and returns them; None if the stream has ended or overflowed."""
        await self._woken.wait()
        if self._has_overflowed:
            return None
        if not self._is_closed:
            self._woken.clear()
        lines = b"".join(self._changes) + self._sample
        self._changes.clear()
        self._changes_bytes, self._sample = 0, b""
        return lines or None


class EngineClient:
    """An RPC client for the engine. Registers `channel` with the running event loop.

    Attributes:
        clock: the node's clock, which the whole API process uses.
        ended: set when the engine disconnects.
        awaits_delivery: set by `DeliverReplies`.
        on_change: receives every process lifecycle event.
        on_checkpoint: receives the usage that the cluster must store.
        on_calls: receives the reports on model calls that other nodes pay for.
        on_result_lines: receives the output that the cluster must verify.
        on_ledger_change: called when the cluster has changes to replicate.
        replication: surrounds each request whose effect the cluster must store.
    """

    on_change: Callable[[Change], None] | None = None
    on_result_lines: Callable[[ResultLines], None] | None = None
    on_checkpoint: Callable[[Checkpoint], None] | None = None
    on_calls: Callable[[CallsChanged], None] | None = None
    on_ledger_change: Callable[[LedgerChanged], None] | None = None
    replication: Callable[[Operation], AbstractAsyncContextManager[None]] | None = None

    def __init__(self, channel: RpcChannel[EngineMessage], clock: Clock) -> None:
        self.clock: Final = clock
        self._channel = channel
        self._loop = asyncio.get_running_loop()
        # The engine may still answer a previous API process, so never reuse its request IDs.
        self._request_ids = count(clock.monotonic_ns())
        self._callbacks: dict[int, Callable[[Result], None]] = {}
        self._waiting: dict[asyncio.Future[Result], None] = {}
        self._watches: dict[int, dict[ProcessWatch, None]] = {}
        self._expected: dict[str, ProcessWatch | None] = {}
        """The names that `submit` has sent. Each gets its watch from the event `submitted`."""
        self._feeds: dict[EventQueue, None] = {}
        self._encode = msgspec.json.Encoder().encode
        self._will_flush = False
        self._is_full = False  # Whether the socket is full, so that a writer is registered.
        self.ended: Final = asyncio.Event()
        self.awaits_delivery: Final = asyncio.Event()
        self._loop.add_reader(channel.fileno(), self._read)

    async def request[R: msgspec.Struct](self, operation: Operation, kind: type[R]) -> R:
        """Sends a request to the engine and waits for a response of type `kind`.

        Raises:
            MaxwellError: the engine rejected the request; carries the engine's error code.
            NodeError: MX2000 if the engine stopped before responding, MX2030 if the cluster
                could not store the change.
        """
        if self.replication is None or not must_replicate(operation):
            return await self._request(operation, kind, lambda _: None)
        async with self.replication(operation):
            return await self._request(operation, kind, lambda _: None)

    async def request_locally[R: msgspec.Struct](self, operation: Operation, kind: type[R]) -> R:
        """Like `request`, but leaves `replication` to the caller."""
        return await self._request(operation, kind, lambda _: None)

    async def submit(self, operation: Submit) -> ProcessWatch:
        """Submits one named process like `request`, and returns a watch on all of its events."""
        name = operation.processes[0].name
        self._expected[name] = None
        try:
            await self.request(operation, SubmitResult)
        except BaseException:
            watch = self._expected.pop(name, None)
            if watch is not None:
                self.unwatch(watch)  # The watch is for another process with the same name.
            raise
        # A repeated submission produces no event, so watch the existing process.
        return self._expected.pop(name, None) or await self.watch(name)

    async def watch(self, name: str) -> ProcessWatch:
        """Watches a process until `unwatch` is called.

        Raises:
            MaxwellError: MX2002 if the process does not exist.
        """
        # Register in the callback: the exit event may be read before this task resumes.
        watches: list[ProcessWatch] = []

        def begin(response: ProcessList) -> None:
            watch = ProcessWatch(response.processes[0])
            watches.append(watch)
            if not watch.has_ended:
                self._watches.setdefault(watch.process.pid, {})[watch] = None

        try:
            await self._request(GetProcess(name), ProcessList, begin)
        except BaseException:
            for watch in watches:
                self.unwatch(watch)
            raise
        return watches[0]

    async def follow_restart(self, watch: ProcessWatch) -> bool:
        """Points `watch` at the latest attempt of its job; False if the job did not restart.

        The engine restarts a process before it handles the next request, so one lookup suffices.
        """
        exited = watch.process

        def move(response: ProcessList) -> None:
            latest = response.processes[0]
            # Another job may have reused the name.
            if latest.attempts.first_pid == (exited.attempts.first_pid or exited.pid):
                watch.process = latest
                if not watch.has_ended:
                    self._watches.setdefault(latest.pid, {})[watch] = None

        if exited.restart != "never":
            with suppress(MaxwellError):  # The record has expired, or the engine has stopped.
                await self._request(GetProcess(exited.name), ProcessList, move)
        return watch.process.pid != exited.pid

    def unwatch(self, watch: ProcessWatch) -> None:
        pid = watch.process.pid
        watches = self._watches.get(pid, {})
        watches.pop(watch, None)
        if not watches:
            self._watches.pop(pid, None)

    def subscribe(self, feed: EventQueue) -> None:
        """Delivers engine events to `feed` until `unsubscribe` is called."""
        self._feeds[feed] = None
        self._notify(SetSubscribed(on=True))
        self._update_sampling(feed, on=True)

    def unsubscribe(self, feed: EventQueue) -> None:
        self._feeds.pop(feed, None)
        self._notify(SetSubscribed(on=bool(self._feeds)))
        self._update_sampling(feed, on=False)

    def close(self) -> None:
        """Closes the channel, fails pending requests and ends all subscriptions."""
        if self.ended.is_set():
            return
        self._loop.remove_reader(self._channel.fileno())
        self._loop.remove_writer(self._channel.fileno())
        self._channel.close()
        self.ended.set()
        for waiting in self._waiting:
            if not waiting.done():
                waiting.set_exception(engine_stopped_error())
        for watches in self._watches.values():
            for watch in watches:
                watch.is_lost = True
                watch.wake()
        for feed in self._feeds:
            feed.end()

    async def _request[R: msgspec.Struct](
        self, operation: Operation, kind: type[R], on_response: Callable[[R], None]
    ) -> R:
        """Sends a request. `on_response` runs before any later engine message is handled."""
        if self.ended.is_set():
            raise engine_stopped_error()
        number = next(self._request_ids)
        waiting: asyncio.Future[Result] = self._loop.create_future()

        def callback(result: Result) -> None:
            if waiting.done():
                return
            if isinstance(result, kind):
                on_response(result)
            waiting.set_result(result)

        self._callbacks[number] = callback
        self._waiting[waiting] = None
        self._put(RpcRequest(number, operation, REQUEST_GRANT.get()))
        try:
            result = await waiting
        finally:
            del self._waiting[waiting]
        if isinstance(result, ErrorResult):
            raise MaxwellError(result.message, code=result.code, hint=result.hint)
        assert isinstance(result, kind), f"{type(operation).__name__}: {type(result).__name__}"
        return result

    def _update_sampling(self, feed: EventQueue, *, on: bool) -> None:
        others = any(other.samples for other in self._feeds if other is not feed)
        if feed.samples and not others:
            self._notify(SetSampling(on=on))

    def _notify(self, setting: SetSampling | SetSubscribed) -> None:
        """Sends a request without waiting for its response."""
        if not self.ended.is_set():
            number = next(self._request_ids)
            self._callbacks[number] = lambda _: None
            self._put(RpcRequest(number, setting))

    def _put(self, request: RpcRequest) -> None:
        if not self._channel.put(request):
            self._callbacks.pop(request.number)(TOO_LARGE)
        if not self._will_flush:
            # Batch the requests of one event-loop iteration.
            self._will_flush = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._will_flush = False
        if self.ended.is_set():
            return
        self._channel.flush()
        if not self._channel.is_open:
            self.close()
        elif self._channel.wants_write != self._is_full:
            self._is_full = not self._is_full
            if self._is_full:
                self._loop.add_writer(self._channel.fileno(), self._flush)
            else:
                self._loop.remove_writer(self._channel.fileno())

    def _read(self) -> None:
        for message in self._channel.read():
            self._on_message(message)
        if not self._channel.is_open:
            self.close()

    def _on_message(self, message: EngineMessage) -> None:
        match message:
            case RpcResponse(number, result):
                if (callback := self._callbacks.pop(number, None)) is not None:
                    callback(result)
            case LogAppended(pid):
                for watch in self._watches.get(pid, ()):
                    watch.wake()
            case ProcessChanged(change):
                if self.on_change is not None:
                    self.on_change(change)
                if change.process.name in self._expected and change.change == "submitted":
                    watch = self._expected[change.process.name] = ProcessWatch(change.process)
                    self._watches.setdefault(change.process.pid, {})[watch] = None
                if change.change == "ended":
                    for watch in self._watches.pop(change.process.pid, ()):
                        watch.process = change.process
                        watch.wake()
                self._broadcast(change, is_pause=change.change in _PAUSE_CHANGES)
            case Sampled(sample):
                self._broadcast(sample, is_sample=True)
            case ResultLines():
                if self.on_result_lines is not None:
                    self.on_result_lines(message)
            case Checkpoint():
                if self.on_checkpoint is not None:
                    self.on_checkpoint(message)
            case CallsChanged():
                if self.on_calls is not None:
                    self.on_calls(message)
            case LedgerChanged():
                if self.on_ledger_change is not None:
                    self.on_ledger_change(message)
            case DeliverReplies():
                self.awaits_delivery.set()
            case Ready():
                pass

    def _broadcast(
        self, event: msgspec.Struct, *, is_sample: bool = False, is_pause: bool = False
    ) -> None:
        feeds = [
            feed
            for feed in self._feeds
            if (feed.samples or not is_sample) and (feed.pauses or not is_pause)
        ]
        if feeds:
            line = self._encode(event) + b"\n"
            for feed in feeds:
                feed.add(line, is_sample=is_sample)


def engine_stopped_error() -> NodeError:
    return NodeError("the node has stopped", hint="start it with `maxwell up`")
