"""A replacement for nats-py's `Client`, as production configures it.

Subscriptions, messages and the JetStream context are nats-py's own classes.
"""

import asyncio
import contextvars
import itertools

from nats import errors
from nats.aio.client import DEFAULT_PENDING_SIZE, ServerVersion, _validate_subject
from nats.aio.msg import Msg
from nats.aio.subscription import Subscription
from nats.js import JetStreamContext

# isort: split
from maxwell.cluster.transport.connection import MISSED_PINGS_MAX, PING_INTERVAL_S
from support.simulation.nats.broker import RESPONSES
from support.simulation.nats.network import Connection
from support.simulation.nats.protocol import Message

RECONNECT_WAIT_S = 0.5


class Client:
    """A client that reconnects indefinitely, and buffers what it sends meanwhile.

    nats-py's classes use `_sid`, `_subs`, `_remove_sub`, `_send_subscribe`, `_send_unsubscribe`
    and `_error_cb`.

    Attributes:
        context: the context in which the client was created, and in which it receives.
    """

    is_draining = False
    connected_server_version = ServerVersion("2.15.1")

    def __init__(self, server, network, broker, url, name, log):
        self.name = name
        self.context = contextvars.copy_context()
        self.is_closed = False
        self._server, self._network, self._broker = server, network, broker
        self._url, self._log = url, log
        self._loop = network.loop
        self._connection = None
        self._timer = None
        """Detects a partition while connected, and reconnects otherwise."""
        self._buffer, self._buffered_bytes = [], 0
        self._inbox_prefix = f"_INBOX.{name}.{next(network.numbers)}"
        self._inbox_numbers = itertools.count(1)
        self._responses = {}
        self._sid = RESPONSES
        self._subs = {}
        self.stats = {"reconnects": -1}
        self._open()

    # The interface of nats-py.

    @property
    def is_connected(self):
        return self._connection is not None

    @property
    def is_reconnecting(self):
        return self._connection is None and not self.is_closed

    def jetstream(self, **options):
        return _JetStreamContext(self, **options)

    def new_inbox(self):
        return f"{self._inbox_prefix}-{next(self._inbox_numbers)}"

    async def publish(self, subject, payload=b"", reply="", headers=None):
        _validate_subject(subject)
        if self.is_closed:
            raise errors.ConnectionClosedError
        if not self.is_connected and len(payload) + self._buffered_bytes > DEFAULT_PENDING_SIZE:
            raise errors.OutboundBufferLimitError
        if len(payload) > self.max_payload:
            raise errors.MaxPayloadError
        message = Message(subject, reply, bytes(payload), dict(headers) if headers else None)
        if not self.is_connected:
            self._buffered_bytes += len(subject) + len(reply) + message.size
        self._send(self._broker.publish, message)

    async def request(self, subject, payload=b"", timeout=0.5, headers=None):  # noqa: ASYNC109
        inbox = f"{self._inbox_prefix}.{next(self._inbox_numbers)}"
        await self.publish(subject, payload, inbox, headers)
        future = self._responses[inbox] = self._loop.create_future()
        try:
            message = await asyncio.wait_for(future, timeout)
        except TimeoutError:
            raise errors.TimeoutError from None
        finally:
            del self._responses[inbox]
        if message.headers and message.headers.get("Status") == "503":
            raise errors.NoRespondersError
        return message

    async def subscribe(self, subject, queue="", cb=None, **limits):
        _validate_subject(subject, strict=True)
        if queue:
            raise NotImplementedError("the simulated NATS lacks queue groups")
        if self.is_closed:
            raise errors.ConnectionClosedError
        self._sid += 1
        subscription = Subscription(self, self._sid, subject, cb=cb, **limits)
        self.context.copy().run(subscription._start, self._error_cb)
        self._subs[self._sid] = subscription
        await self._send_subscribe(subscription)
        return subscription

    async def flush(self, timeout=10):  # noqa: ASYNC109
        if self.is_closed:
            raise errors.ConnectionClosedError
        pong = asyncio.Event()
        self._send(self._broker.ping, pong.set)
        try:
            await asyncio.wait_for(pong.wait(), timeout)
        except TimeoutError:
            raise errors.FlushTimeoutError from None

    async def close(self):
        self.shut_down(is_clean=True)
        await asyncio.sleep(0)

    def _remove_sub(self, sid):
        self._subs.pop(sid, None)

    async def _send_subscribe(self, subscription):
        self._send(self._broker.subscribe, subscription._id, subscription.subject)

    async def _send_unsubscribe(self, sid, limit=0):
        if limit:
            raise NotImplementedError("the simulated NATS lacks limits on subscriptions")
        self._send(self._broker.unsubscribe, sid)

    async def _error_cb(self, error):
        if not isinstance(error, errors.Error):
            self._server.callback_errors.append((self.name, error))

    # Receiving.

    def receive(self, sid, message):
        subject, reply, data, headers = message
        received = Msg(self, subject, reply, data, dict(headers) if headers else None, _sid=sid)
        if sid == RESPONSES:
            future = self._responses.get(subject)
            if future is not None and not future.done():
                future.set_result(received)
        elif subscription := self._subs.get(sid):
            subscription._received += 1
            if subscription._jsi is None or _is_next(subscription._jsi, received):
                subscription._pending_size += len(data)
                subscription._pending_queue.put_nowait(received)

    # The connection.

    def update_reachability(self):
        """Reacts to a partition, its end or the server's start, so that nothing has to poll."""
        connection, now_s = self._connection, self._loop.time()
        if connection is None:
            if self._timer is None and self._server.is_reachable(self.name):
                wait_s = self._network.rng.uniform(0, RECONNECT_WAIT_S)
                self._set_timer(now_s + wait_s, self._reconnect)
        elif not connection.link.is_cut:
            self._cancel_timer()
        elif self._timer is None:
            last_ping_s = now_s - (now_s - connection.opened_s) % PING_INTERVAL_S
            stale_s = last_ping_s + (MISSED_PINGS_MAX + 1) * PING_INTERVAL_S
            self._set_timer(stale_s, self.lose_connection)

    def lose_connection(self):
        self._disconnect(is_clean=False)
        if not self._server.is_reachable(self.name):
            self._log(f"failed to reconnect to NATS at {self._url}: unreachable; retrying")
        self.update_reachability()

    def shut_down(self, *, is_clean):
        """Closes the client for good."""
        if self.is_closed:
            return
        self.is_closed = True
        self._server.clients.remove(self)
        self._disconnect(is_clean=is_clean)
        for subscription in self._subs.values():
            subscription._stop_processing()
            for task in (subscription._pending_next_msgs_calls or {}).values():
                task.cancel()
        self._subs.clear()

    def _send(self, method, *args):
        if self._connection is None:
            self._buffer.append((method, *args))
        else:
            self._connection.to_server(method, *args)

    def _open(self):
        self.stats["reconnects"] += 1
        self.max_payload = self._broker.max_payload
        self._connection = Connection(self._network, self._server.link(self.name), self)
        self._server.accept(self._connection)
        self._send(self._broker.subscribe, RESPONSES, f"{self._inbox_prefix}.*")
        for sid, subscription in self._subs.items():
            self._send(self._broker.subscribe, sid, subscription.subject)
        for call in self._buffer:
            self._send(*call)
        self._buffer, self._buffered_bytes = [], 0

    def _reconnect(self):
        self._timer = None
        if self._server.is_reachable(self.name):
            self._open()
            self._log(f"reconnected to NATS at {self._url}")

    def _disconnect(self, *, is_clean):
        self._cancel_timer()
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close_at_client(is_clean=is_clean)
            connection.to_server(self._broker.disconnect)

    def _set_timer(self, at_s, callback):
        self._timer = self._loop.call_at(at_s, callback, context=self.context)

    def _cancel_timer(self):
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


class _JetStreamContext(JetStreamContext):
    async def subscribe_bind(self, *args, **options):
        subscription = await super().subscribe_bind(*args, **options)
        # The task polls for flow control messages, which the simulated server never sends.
        if task := subscription._sub._jsi._fctask:
            task.cancel()
        return subscription


def _is_next(tracker, message):
    """Returns whether to deliver an ordered consumer's message; recreates it after a gap."""
    tracker._active = True
    if not message.reply:
        _run_now(tracker.check_for_sequence_mismatch(message))
        return False
    sequence = message.metadata.sequence
    if sequence.consumer != tracker._dseq:
        _run_now(tracker.reset_ordered_consumer(tracker._sseq + 1))
        return False
    tracker._dseq, tracker._sseq = sequence.consumer + 1, sequence.stream
    tracker.track_sequences(message.reply)
    return True


def _run_now(coroutine):
    """Runs a coroutine that waits for nothing but `asyncio.sleep(0)`."""
    for future in coroutine.__await__():
        assert future is None
