"""The JetStream API: it serves the requests that nats-py's `JetStreamContext` sends."""

import base64
import json
from typing import NamedTuple

import msgspec

from support.simulation.nats.consumers import PullConsumer, PushConsumer
from support.simulation.nats.protocol import (
    ApiError,
    Message,
    encode_headers,
    status,
    timestamp_text,
)
from support.simulation.nats.streams import REPLICA_LAG_MAX_S, Stream

_API = "$JS.API."
_ACK = "$JS.ACK."
_DIRECT_GET = f"{_API}DIRECT.GET."
_PULL = f"{_API}CONSUMER.MSG.NEXT."
_STREAM_DEFAULTS = {
    "retention": "limits",
    "num_replicas": 1,
    "allow_direct": False,
    "allow_msg_ttl": False,
}
_SLOW_ACKS = 0.25
"""The share of replicated writes whose acknowledgement can arrive after the watch's update."""


class Snapshot(NamedTuple):
    """A copy of the store: the streams, and the state of their durable consumers."""

    streams: tuple
    consumers: tuple


class JetStream:
    """Holds the streams and consumers.

    Attributes:
        is_full: whether writes fail for lack of storage.
        stale_reads: the probability that a lagging replica answers a read that it may answer.
    """

    def __init__(self, network, broker, on_store, *, is_replicated):
        self.streams = {}
        self.is_full = False
        self.stale_reads = 0
        self._network, self._broker, self._on_store = network, broker, on_store
        self._is_replicated = is_replicated
        self._consumers = {}
        """By stream name and consumer name."""
        self._by_inbox = {}
        self._by_prefix = {}
        """Caches `_candidates` until a consumer is added or removed."""
        self._is_stalled = False
        self._uncommitted = []
        self._handlers = {
            "STREAM.CREATE.": self._create_stream,
            "STREAM.UPDATE.": self._update_stream,
            "STREAM.INFO.": self._stream_info,
            "STREAM.DELETE.": self._delete_stream,
            "STREAM.MSG.GET.": self._get,
            "CONSUMER.CREATE.": self._create_consumer,
            "CONSUMER.INFO.": self._consumer_info,
            "CONSUMER.DELETE.": self._delete_consumer,
        }

    # Faults.

    def snapshot(self):
        return Snapshot(
            tuple(stream.copy() for stream in self.streams.values()),
            tuple(
                (key, consumer.config, consumer.save())
                for key, consumer in self._consumers.items()
                if isinstance(consumer, PullConsumer)
            ),
        )

    def load(self, snapshot):
        """Replaces all state, as a restart does. Nothing is scheduled until the next request."""
        for consumer in list(self._consumers.values()):
            self._remove(consumer)
        self._uncommitted.clear()
        self._by_prefix.clear()
        self.streams = {stream.name: stream.copy() for stream in snapshot.streams}
        for (stream, name), config, state in snapshot.consumers:
            consumer = PullConsumer(self._network, self._broker, self.streams[stream], name, config)
            consumer.restore(state)
            self._consumers[stream, name] = consumer

    def stall(self, is_on):
        self._is_stalled = is_on
        if is_on:
            for consumer in self._consumers.values():
                if isinstance(consumer, PullConsumer):
                    consumer.stop()
        else:
            self._network.loop.call_soon(self._recover, context=self._network.context)

    def _recover(self):
        """Commits any number of the oldest writes that arrived during a stall."""
        if self._is_stalled:
            return
        writes, self._uncommitted = self._uncommitted, []
        for write in writes[: self._network.surviving(len(writes))]:
            self.receive(*write)
        for consumer in self._consumers.values():
            consumer.wake()

    def _replica_time(self, stream):
        """Returns the time up to which a lagging replica is current, or None for the leader."""
        if stream.config["num_replicas"] > 1 and self._network.chance(self.stale_reads):
            return self._network.now() - self._network.rng.uniform(0, REPLICA_LAG_MAX_S)
        return None

    # Routing.

    def update_interest(self, subject):
        """Handles a change of the subscribers to a subject."""
        if consumer := self._by_inbox.get(subject):
            consumer.update_interest()

    def receive(self, message, sender):
        """Handles a published message, and returns whether JetStream subscribes to it."""
        if message.subject.startswith("$JS."):
            return self._is_stalled or self._serve(message)
        for stream in self.streams.values():
            if stream.captures(message.subject):
                if self._is_stalled:
                    self._uncommitted.append((message, sender))
                else:
                    self._store(stream, message, sender)
                return True
        return False

    def _serve(self, message):
        subject = message.subject
        if subject.startswith(_DIRECT_GET):
            return self._get_direct(message.reply, *subject[len(_DIRECT_GET) :].split(".", 1))
        if subject.startswith((_PULL, _ACK)):
            return self._serve_consumer(message)
        for operation, handler in self._handlers.items():
            if subject.startswith(operation, len(_API)):
                names = subject[len(_API) + len(operation) :].split(".")[:2]
                try:
                    response = handler(json.loads(message.data or b"{}"), *names)
                except ApiError as error:
                    response = error.response
                self._respond(message.reply, response)
                return True
        raise NotImplementedError(f"the simulated NATS lacks {subject}")

    def _serve_consumer(self, message):
        stream, name, *numbers = message.subject.removeprefix(_PULL).removeprefix(_ACK).split(".")
        consumer = self._consumers.get((stream, name))
        if not isinstance(consumer, PullConsumer):
            return False
        if numbers:
            consumer.acknowledge(int(numbers[1]), message.data)
            if message.reply:
                self._broker.send(Message(message.reply))
        else:
            consumer.pull(message)
        return True

    def _respond(self, inbox, response):
        if inbox:
            self._broker.send(Message(inbox, data=msgspec.json.encode(response)))

    # Messages.

    def _store(self, stream, message, sender):
        network = self._network
        stream.expire(network.now())
        try:
            stream.check(message)
            if self.is_full:
                raise ApiError(503, 10023, "insufficient resources")
        except ApiError as error:
            self._respond(message.reply, error.response)
            return
        stored = stream.append(message, network.now())
        response = {"stream": stream.name, "seq": stored.sequence}
        if stream.config["num_replicas"] > 1 and network.chance(_SLOW_ACKS):
            at_s = network.now() + 2 * network.latency()
            network.call_at(at_s, self._respond, message.reply, response)
        else:
            self._respond(message.reply, response)
        for consumer in self._candidates(stored.subject):
            if consumer.stream is stream and consumer.add(stored):
                consumer.wake()
        if self._on_store is not None:
            headers = dict(stored.headers or {})
            self._on_store(
                stream.name, stored.subject, stored.sequence, stored.data, headers, sender
            )

    def _get_direct(self, inbox, name, subject):
        if name not in self.streams or not self.streams[name].config["allow_direct"]:
            return False
        stream = self._stream(name)
        at_s = self._replica_time(stream)
        stored = stream.last(subject) if at_s is None else stream.last_at(subject, at_s)
        if stored is None:
            self._broker.send(status(inbox, 404, "Message Not Found"))
            return True
        headers = (stored.headers or {}) | {
            "Nats-Stream": name,
            "Nats-Subject": subject,
            "Nats-Sequence": str(stored.sequence),
            "Nats-Time-Stamp": timestamp_text(stored.at_s),
        }
        self._broker.send(Message(inbox, "", stored.data, headers))
        return True

    def _get(self, request, name):
        stored = self._stream(name).last(request["last_by_subj"])
        if stored is None:
            raise ApiError(404, 10037, "no message found")
        message = {
            "subject": stored.subject,
            "seq": stored.sequence,
            "time": timestamp_text(stored.at_s),
            "data": base64.b64encode(stored.data).decode(),
        }
        if stored.headers:
            message["hdrs"] = base64.b64encode(encode_headers(stored.headers)).decode()
        return {"message": message}

    # Streams.

    def _stream(self, name):
        if name not in self.streams:
            raise ApiError(404, 10059, "stream not found")
        self.streams[name].expire(self._network.now())
        return self.streams[name]

    def _stream_config(self, request):
        config = _STREAM_DEFAULTS | request
        if config["num_replicas"] > 1 and not self._is_replicated:
            raise ApiError(500, 10074, "replicas > 1 not supported in non-clustered mode")
        return config

    def _create_stream(self, request, name):
        config = self._stream_config(request)
        if self.streams.setdefault(name, Stream(config)).config != config:
            raise ApiError(400, 10058, "stream name already in use with a different configuration")
        return self._describe(self._stream(name))

    def _update_stream(self, request, name):
        stream, config = self._stream(name), self._stream_config(request)
        if stream.config["allow_msg_ttl"] and not config["allow_msg_ttl"]:
            raise ApiError(500, 10052, "message TTL status can not be disabled")
        stream.configure(config)
        return self._describe(stream)

    def _delete_stream(self, _request, name):
        for consumer in self._consumers_of(self._stream(name)):
            self._remove(consumer)
        del self.streams[name]
        return {"success": True}

    def _stream_info(self, _request, name):
        stream = self._stream(name)
        info, at_s = self._describe(stream), self._replica_time(stream)
        if at_s is not None:  # As during an election.
            info["state"]["last_seq"] = stream.last_sequence_at(at_s)
            del info["cluster"]["leader"]
        return info

    def _describe(self, stream):
        cluster = {"leader": "s0"}
        if self._is_replicated:
            peers = [{"name": f"s{index}"} for index in range(1, stream.config["num_replicas"])]
            cluster |= {"name": "maxwell", "replicas": peers or None}
        state = stream.state() | {"consumer_count": len(self._consumers_of(stream))}
        return {"config": stream.config, "state": state, "cluster": cluster}

    # Consumers.

    def _candidates(self, subject):
        """Returns the consumers that may want a subject, such as those that watch any job."""
        tokens = tuple(subject.split(".")[:-1][:3])
        if tokens not in self._by_prefix:
            self._by_prefix[tokens] = [c for c in self._consumers.values() if c.may_want(tokens)]
        return self._by_prefix[tokens]

    def _consumers_of(self, stream):
        return [consumer for consumer in self._consumers.values() if consumer.stream is stream]

    def _consumer(self, stream, name):
        self._stream(stream)
        if (stream, name) not in self._consumers:
            raise ApiError(404, 10014, "consumer not found")
        return self._consumers[stream, name]

    def _create_consumer(self, request, stream, name=""):
        name = name or f"c{next(self._network.numbers)}"
        config = request["config"]
        arguments = self._network, self._broker, self._stream(stream), name, config
        if consumer := self._consumers.get((stream, name)):
            consumer.config = config
        elif "deliver_subject" in config:
            consumer = self._by_inbox[config["deliver_subject"]] = PushConsumer(
                *arguments, self._remove
            )
            consumer.update_interest()
        else:
            consumer = PullConsumer(*arguments)
        self._consumers[stream, name] = consumer
        self._by_prefix.clear()
        return consumer.info()

    def _consumer_info(self, _request, stream, name):
        return self._consumer(stream, name).info()

    def _delete_consumer(self, _request, stream, name):
        self._remove(self._consumer(stream, name))
        return {"success": True}

    def _remove(self, consumer):
        consumer.stop()
        del self._consumers[consumer.stream.name, consumer.name]
        self._by_prefix.clear()
        if isinstance(consumer, PushConsumer):
            self._by_inbox.pop(consumer.inbox, None)
