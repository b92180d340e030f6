"""The simulated NATS server and its fault controls."""

import asyncio
import math

from maxwell.cluster.transport.connection import unreachable_error
from maxwell.cluster.transport.join_option_validation import redact_url
from maxwell.cluster.transport.payload_limit import check_server_limit
from support.simulation.nats.broker import Broker
from support.simulation.nats.client import Client
from support.simulation.nats.jetstream import JetStream
from support.simulation.nats.network import Link, Network
from support.simulation.nats.protocol import matcher

CONNECT_TIMEOUT_S = 5


class NatsServer:
    """A NATS server with JetStream on the running loop. Faults apply to clients by their names.

    The server works in an empty context. A client receives in the context in which it connected.

    Args:
        rng: the only source of randomness.
        latency_s: the range of the time that a message takes in each direction.
        on_store: called with the stream, subject, sequence number, data, headers and sender's
            name of each message that a stream accepts.
        is_replicated: whether to act as three servers, which fail together, instead of one.

    Attributes:
        clients: the clients that are not closed.
        callback_errors: the client's name and the exception for each failure of a subscription's
            callback, other than NATS errors. Production discards these.
    """

    def __init__(
        self,
        rng,
        *,
        max_payload=1 << 20,
        latency_s=(0.0002, 0.002),
        on_store=None,
        is_replicated=True,
    ):
        self.is_running, self.has_rolled_back = True, False
        self.clients = []
        self.callback_errors = []
        self._network = Network(rng, latency_s)
        self._broker = Broker(self._network, max_payload)
        self._jetstream = self._broker.jetstream = JetStream(
            self._network, self._broker, on_store, is_replicated=is_replicated
        )
        self._links = {}
        self._connections = []
        """Includes those that one side has closed."""

    async def connect(self, url, name, *, on_denied=lambda _: None, log=lambda _: None):
        """Replaces production's `connect`. There are no permissions, so nothing is denied."""
        await asyncio.sleep(2 * self._network.latency())
        if self.link(name).is_cut:
            await asyncio.sleep(CONNECT_TIMEOUT_S)
            raise unreachable_error(url, "TimeoutError")
        if not self.is_running:
            raise unreachable_error(url, "connection refused")
        check_server_limit(self._broker.max_payload)
        client = Client(self, self._network, self._broker, redact_url(url), name, log)
        self.clients.append(client)
        return client

    # Faults of one client.

    def partition(self, name):
        """Silently holds back all traffic. The client disconnects after 4 to 6 s."""
        self.link(name).is_cut = True
        self._notify_clients()

    def heal(self, name):
        """Ends a partition. Messages sent on a connection since given up may still arrive."""
        self.link(name).is_cut = False
        for connection in self._connections:
            connection.resume()
        self._notify_clients()

    def drop(self, name):
        """Closes the clients of a process that has died. What they sent may still arrive."""
        for client in [client for client in self.clients if client.name == name]:
            client.shut_down(is_clean=False)

    def lose_replies(self, name, probability):
        """Loses replies to the client's requests and pulls, which still take effect."""
        self.link(name).reply_loss = probability

    def delay(self, name, *, outbound_s=0, inbound_s=0):
        """Delays new messages from and to the client, in order. It stays connected."""
        link = self.link(name)
        link.outbound_s, link.inbound_s = outbound_s, inbound_s

    def throttle(self, name, bytes_per_s):
        """Limits the speed of the client's link. It stays connected, however slow."""
        self.link(name).bytes_per_s = bytes_per_s

    # Faults of the server.

    def stall_jetstream(self, is_on):
        """Leaves JetStream requests unanswered. Some writes may be applied when the stall ends."""
        self._jetstream.stall(is_on)

    def stale_reads(self, probability):
        """Lets a replica that lags by up to 2 s answer direct gets and stream info requests.

        This affects only replicated streams.
        """
        self._jetstream.stale_reads = probability

    @property
    def is_full(self):
        """Whether writes to streams fail for lack of storage."""
        return self._jetstream.is_full

    @is_full.setter
    def is_full(self, value):
        self._jetstream.is_full = value

    def limit_payload(self, bytes_max):
        """Changes the server's `max_payload`. Clients learn it only when they reconnect."""
        self._broker.max_payload = bytes_max

    def stop(self):
        """Kills the server, which keeps its streams and durable consumers."""
        self.is_running = False
        self._jetstream.load(self.snapshot())
        for connection in list(self._broker.connections):
            self._broker.disconnect(connection)

    def start(self):
        self.is_running = True
        self._notify_clients()

    def snapshot(self):
        """Returns a copy of the store, which `rollback` can use any number of times."""
        return self._jetstream.snapshot()

    def rollback(self, snapshot):
        """Stops the server if it runs, and starts it from an older copy of the store."""
        self.stop()
        self._jetstream.load(snapshot)
        self.has_rolled_back = True
        self.start()

    def clear_faults(self):
        """Ends all faults, and starts the server. Messages that are already delayed stay late."""
        for name in self._links:
            self.delay(name)
            self.throttle(name, math.inf)
            self.lose_replies(name, 0)
            self.heal(name)
        self.stall_jetstream(False)
        self.stale_reads(0)
        self.is_full = False
        self.start()

    # Inspection.

    def last(self, stream, subject_filter=">"):
        """Returns the last data of each matching subject. A delete marker's is empty."""
        found = self._jetstream.streams.get(stream)
        if found is None:
            return {}
        found.expire(self._network.now())
        matches = matcher(subject_filter)
        return {
            each.subject: each.data for each in found.messages.values() if matches(each.subject)
        }

    # For clients.

    def link(self, name):
        return self._links.setdefault(name, Link())

    def is_reachable(self, name):
        return self.is_running and not self.link(name).is_cut

    def accept(self, connection):
        self._connections = [
            *(old for old in self._connections if old.is_open_at_client or old.is_open_at_server),
            connection,
        ]
        self._broker.connections.append(connection)

    def _notify_clients(self):
        for client in self.clients:
            client.update_reachability()
