"""Core NATS: subscriptions and routing."""

from support.simulation.nats.protocol import has_wildcard, literal_prefix, matcher, status

RESPONSES = 0
"""The ID of the subscription on which a client receives the replies to its requests."""


class Broker:
    """Routes messages between connections, and to and from JetStream.

    Attributes:
        connections: the connections that are open at the server, oldest first.
        jetstream: set by the server.
    """

    def __init__(self, network, max_payload):
        self.max_payload = max_payload
        self.connections = []
        self.jetstream = None
        self._network = network
        self._subscribers = {}
        """Lists of connections and subscription IDs, by subject or pattern."""
        self._matchers = {}
        """The matcher of each pattern, by the tokens before its first wildcard."""

    def disconnect(self, connection):
        self.connections.remove(connection)
        connection.close_at_server()
        for sid in list(connection.subjects):
            self.unsubscribe(connection, sid)

    def subscribe(self, connection, sid, subject):
        if sid in connection.subjects:
            return
        connection.subjects[sid] = subject
        self._subscribers.setdefault(subject, []).append((connection, sid))
        if has_wildcard(subject):
            self._matchers.setdefault(literal_prefix(subject), {})[subject] = matcher(subject)
        self.jetstream.update_interest(subject)

    def unsubscribe(self, connection, sid):
        subject = connection.subjects.pop(sid, None)
        if subject is None:
            return
        self._subscribers[subject].remove((connection, sid))
        if not self._subscribers[subject]:
            del self._subscribers[subject]
            self._matchers.get(literal_prefix(subject), {}).pop(subject, None)
            self.jetstream.update_interest(subject)

    def ping(self, connection, on_pong):
        connection.to_client(on_pong)

    def publish(self, connection, message):
        if message.size > self.max_payload:  # The client's own check ignores the headers.
            self.disconnect(connection)
            return
        is_received = self.send(message)
        is_received |= self.jetstream.receive(message, connection.client.name)
        if message.reply and not is_received:
            self.send(status(message.reply, 503))

    def send(self, message, *, to=None, is_reply=False):
        """Delivers a message to the subscribers of `to` or its subject; returns if any exist."""
        subscribers = self.subscribers(to or message.subject)
        for connection, sid in subscribers:
            if (is_reply or sid == RESPONSES) and self._network.chance(connection.link.reply_loss):
                continue
            connection.to_client(connection.client.receive, sid, message)
        return bool(subscribers)

    def subscribers(self, subject):
        found = self._subscribers.get(subject, [])
        tokens = tuple(subject.split("."))
        for length in range(len(tokens)):
            if matchers := self._matchers.get(tokens[:length]):
                for pattern, matches in matchers.items():
                    if pattern != subject and matches(subject):
                        found = found + self._subscribers[pattern]
        return found
