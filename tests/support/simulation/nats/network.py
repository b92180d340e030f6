"""TCP connections between the clients and the server, and their faults."""

import asyncio
import contextvars
import itertools
import math
from collections import deque
from dataclasses import dataclass

from support.simulation.nats.protocol import Message


class Network:
    """The server's source of time, randomness and names."""

    def __init__(self, rng, latency_s):
        self.rng = rng
        self.context = contextvars.Context()
        """The context of all server-side work."""
        self.numbers = itertools.count(1)
        self._latency_s = latency_s
        self._loop = None

    @property
    def loop(self):
        """The running loop, found on first use so that a server can be created before it."""
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
        return self._loop

    def now(self):
        return self.loop.time()

    def latency(self):
        return self.rng.uniform(*self._latency_s)

    def chance(self, probability):
        return probability > 0 and self.rng.random() < probability

    def surviving(self, count):
        """Returns how many of `count` unconfirmed operations survive a failure, in order."""
        return self.rng.choice((0, count, self.rng.randint(0, count))) if count else 0

    def call_at(self, when, callback, *args):
        """Schedules server-side work."""
        return self.loop.call_at(when, callback, *args, context=self.context)


@dataclass
class Link:
    """The faults between one named host and the server."""

    is_cut: bool = False
    outbound_s: float = 0
    inbound_s: float = 0
    reply_loss: float = 0
    bytes_per_s: float = math.inf
    """The speed at which messages travel in each direction, one after the other."""


class Pipe:
    """One direction of a connection: it makes calls late, in order, in the receiver's context."""

    def __init__(self, network, link, context):
        self._network, self._link, self._context = network, link, context
        self._loop = network.loop
        self._calls = deque()
        self._idle_s = 0
        self._is_scheduled = False

    def send(self, delay_s, function, *args):
        size_bytes = sum(arg.size for arg in args if isinstance(arg, Message))
        self._idle_s = max(self._idle_s, self._loop.time()) + size_bytes / self._link.bytes_per_s
        due = self._idle_s + delay_s + self._network.latency()
        self._calls.append((due, function, args))
        self.resume()

    def resume(self):
        """Schedules the next call, unless the link is cut."""
        if self._calls and not self._is_scheduled and not self._link.is_cut:
            self._is_scheduled = True
            self._loop.call_at(self._calls[0][0], self._deliver, context=self._context)

    def lose_tail(self):
        """Loses any number of the latest calls."""
        for _ in range(len(self._calls) - self._network.surviving(len(self._calls))):
            self._calls.pop()

    def clear(self):
        self._calls.clear()

    def _deliver(self):
        calls, now = self._calls, self._loop.time()
        try:
            while calls and calls[0][0] <= now and not self._link.is_cut:
                _, function, args = calls.popleft()
                function(*args)
        finally:
            self._is_scheduled = False
            self.resume()


class Connection:
    """A TCP connection. Each side learns only from the other's messages that it is closed.

    Attributes:
        subjects: the server's record of the subscriptions, by their IDs.
    """

    def __init__(self, network, link, client):
        self.client, self.link = client, link
        self.subjects = {}
        self.opened_s = network.now()
        self.is_open_at_client = self.is_open_at_server = True
        self._outbound = Pipe(network, link, network.context)
        self._inbound = Pipe(network, link, client.context)

    def to_server(self, method, *args):
        """Calls a method of the broker with this connection and `args`."""
        if self.is_open_at_server:
            self._outbound.send(self.link.outbound_s, method, self, *args)

    def to_client(self, method, *args):
        """Calls a method of the client."""
        if self.is_open_at_client:
            self._inbound.send(self.link.inbound_s, method, *args)

    def resume(self):
        """Delivers what a partition has held back."""
        self._outbound.resume()
        self._inbound.resume()

    def close_at_client(self, *, is_clean):
        """Closes the socket. Unless `is_clean`, what it has sent may or may not arrive."""
        self.is_open_at_client = False
        self._inbound.clear()
        if not is_clean:
            self._outbound.lose_tail()

    def close_at_server(self):
        self.is_open_at_server = False
        self._outbound.clear()
        self.to_client(self.client.lose_connection)
