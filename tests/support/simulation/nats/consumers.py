"""The two kinds of JetStream consumer that Maxwell uses."""

import json
import math
from collections import deque

from support.simulation.nats.protocol import (
    Message,
    literal_prefix,
    matcher,
    status,
    timestamp_ns,
    timestamp_text,
)

_ACK_WAIT_S = 30
_INACTIVE_THRESHOLD_S = 5
_WAITING_MAX = 512
_ACK_PENDING_MAX = 1000
_LATE_NOTICES = 0.05
"""The share of new messages that a pull without waiting can miss just after their write."""


class Consumer:
    """A position in a stream, with at most one timer."""

    def __init__(self, network, broker, stream, name, config):
        self.stream, self.name, self.config = stream, name, config
        self._network, self._broker = network, broker
        self._filters = config.get("filter_subjects") or [config.get("filter_subject") or ">"]
        self._matches = matcher(*self._filters)
        self._timer = None
        self._delivered_count = 0
        if config["deliver_policy"] not in ("all", "by_start_sequence"):
            raise NotImplementedError(f"the simulated NATS lacks {config['deliver_policy']}")
        self._seek(config.get("opt_start_seq", 1) - 1)

    def may_want(self, tokens):
        """Returns False if no subject that begins with these tokens is for this consumer."""
        prefixes = map(literal_prefix, self._filters)
        return any(prefix[: len(tokens)] == tokens[: len(prefix)] for prefix in prefixes)

    def add(self, stored):
        """Takes note of a new message, and returns whether it is for this consumer."""
        is_wanted = stored.sequence > self._position and bool(self._matches(stored.subject))
        if is_wanted:
            self._backlog.append(stored.sequence)
        return is_wanted

    def info(self):
        self._prune()
        return {
            "stream_name": self.stream.name,
            "name": self.name,
            "created": timestamp_text(0),
            "config": self.config,
            "delivered": {"consumer_seq": self._delivered_count, "stream_seq": self._position},
            "num_pending": len(self._backlog),
            "num_ack_pending": 0,
            "num_waiting": 0,
        }

    def stop(self):
        self._set_timer(math.inf, None)

    def _seek(self, position):
        self._position = position
        self._backlog = deque()
        for stored in self.stream.messages.values():
            self.add(stored)

    def _prune(self):
        """Forgets the undelivered messages that the stream has removed."""
        self.stream.expire(self._network.now())
        self._backlog = deque(filter(self.stream.messages.__contains__, self._backlog))

    def _send(self, inbox, sequence, count, *, is_reply=False):
        stored = self.stream.messages[sequence]
        self._delivered_count += 1
        self._position = max(self._position, sequence)
        reply = (
            f"$JS.ACK.{self.stream.name}.{self.name}.{count}.{sequence}.{self._delivered_count}."
            f"{timestamp_ns(stored.at_s)}.{len(self._backlog)}"
        )
        message = Message(stored.subject, reply, stored.data, stored.headers)
        self._broker.send(message, to=inbox, is_reply=is_reply)

    def _seconds(self, setting, default):
        return self.config.get(setting, 0) / 1e9 or default

    def _set_timer(self, at_s, callback):
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._network.call_at(at_s, callback) if at_s < math.inf else None


class PushConsumer(Consumer):
    """An ephemeral consumer without acknowledgements, as behind an ordered subscription."""

    def __init__(self, network, broker, stream, name, config, on_inactive):
        if config["ack_policy"] != "none" or config.get("durable_name"):
            raise NotImplementedError("the simulated NATS has only ordered push consumers")
        super().__init__(network, broker, stream, name, config)
        self.inbox = config["deliver_subject"]
        self._on_inactive = on_inactive
        self._heartbeat_s = self._seconds("idle_heartbeat", math.inf)
        self._is_bound = None
        self._is_flush_due = False
        self._sent_s = 0

    def update_interest(self):
        """Starts or stops delivering, depending on whether the inbox has a subscriber."""
        is_bound, now_s = bool(self._broker.subscribers(self.inbox)), self._network.now()
        if is_bound == self._is_bound:
            return
        self._is_bound = is_bound
        if is_bound:
            self._sent_s = now_s
            self._set_timer(now_s + self._heartbeat_s, self._beat)
            self.wake()
        else:
            threshold_s = self._seconds("inactive_threshold", _INACTIVE_THRESHOLD_S)
            self._set_timer(now_s + threshold_s, lambda: self._on_inactive(self))

    def wake(self):
        """Delivers soon. A message that is replaced meanwhile is never delivered."""
        if self._is_bound and not self._is_flush_due:
            self._is_flush_due = True
            self._network.call_at(self._network.now() + self._network.latency(), self._flush)

    def stop(self):
        super().stop()
        self._is_bound = False

    def _flush(self):
        self._is_flush_due = False
        if self._is_bound:
            self._prune()
            while self._backlog:
                self._send(self.inbox, self._backlog.popleft(), 1)
                self._sent_s = self._network.now()

    def _beat(self):
        if self._network.now() >= self._sent_s + self._heartbeat_s:
            self._sent_s = self._network.now()
            headers = {
                "Nats-Last-Consumer": str(self._delivered_count),
                "Nats-Last-Stream": str(self._position),
            }
            self._broker.send(status(self.inbox, 100, "Idle Heartbeat", headers))
        self._set_timer(self._sent_s + self._heartbeat_s, self._beat)


class PullConsumer(Consumer):
    """A durable consumer with explicit acknowledgements, which serves one message per pull."""

    def __init__(self, network, broker, stream, name, config):
        if config["ack_policy"] != "explicit" or not config.get("durable_name"):
            raise NotImplementedError("the simulated NATS has only durable pull consumers")
        self._unaware_until_s = 0
        super().__init__(network, broker, stream, name, config)
        self._unacknowledged = {}
        """The delivery count and the deadline, by sequence number."""
        self._returned = []
        """The sequence numbers to deliver again, in order."""
        self._pulls = []
        """The inbox and expiry time of each waiting pull."""

    def add(self, stored):
        is_wanted = super().add(stored)
        is_only = is_wanted and len(self._backlog) == 1
        if is_only and self._network.chance(_LATE_NOTICES):
            self._unaware_until_s = stored.at_s + 5 * self._network.latency()
        return is_wanted

    def save(self):
        """Returns the state that survives a restart."""
        return self._position, self._delivered_count, dict(self._unacknowledged)

    def restore(self, state):
        position, self._delivered_count, unacknowledged = state
        self._unacknowledged = dict(unacknowledged)
        self._seek(position)

    def info(self):
        return super().info() | {
            "num_ack_pending": len(self._unacknowledged),
            "num_waiting": sum(bool(self._broker.subscribers(inbox)) for inbox, _ in self._pulls),
        }

    def pull(self, message):
        request = json.loads(message.data)
        if request["batch"] != 1:
            raise NotImplementedError("the simulated NATS serves one message per pull")
        if len(self._pulls) >= self.config.get("max_waiting", _WAITING_MAX):
            self._reply(status(message.reply, 409, "Exceeded MaxWaiting"))
            return
        now_s = self._network.now()
        pull = message.reply, now_s + (request.get("expires", 0) / 1e9 or math.inf)
        self._pulls.append(pull)
        if not request.get("no_wait") or now_s >= self._unaware_until_s or self._returned:
            self.wake()
        if request.get("no_wait") and pull in self._pulls:
            self._pulls.remove(pull)
            self._reply(status(message.reply, 404, "No Messages"))

    def acknowledge(self, sequence, kind):
        if kind not in (b"", b"+ACK", b"-NAK"):
            raise NotImplementedError(f"the simulated NATS lacks the acknowledgement {kind}")
        if sequence not in self._unacknowledged:
            return
        if kind != b"-NAK":
            del self._unacknowledged[sequence]
            if sequence in self._returned:
                self._returned.remove(sequence)
            if self.stream.config["retention"] == "workqueue":
                self.stream.remove(sequence)
        elif sequence not in self._returned:
            self._returned.append(sequence)
        self.wake()

    def wake(self):
        """Serves or expires the waiting pulls."""
        now_s = self._network.now()
        self._prune()
        deadlines = self._return_overdue(now_s)
        pulls, self._pulls = self._pulls, []
        for inbox, expiry_s in pulls:
            if not self._broker.subscribers(inbox):
                continue
            if expiry_s <= now_s:
                self._reply(status(inbox, 408, "Request Timeout"))
            elif sequence := self._take():
                count = self._unacknowledged.get(sequence, (0, 0))[0] + 1
                deadlines.append(now_s + self._seconds("ack_wait", _ACK_WAIT_S))
                self._unacknowledged[sequence] = count, deadlines[-1]
                self._send(inbox, sequence, count, is_reply=True)
            else:
                self._pulls.append((inbox, expiry_s))
                deadlines.append(expiry_s)
        self._set_timer(min(deadlines) if self._pulls else math.inf, self.wake)

    def _return_overdue(self, now_s):
        """Queues the overdue messages for redelivery, and returns the others' deadlines."""
        deadlines = []
        for sequence, (_, deadline_s) in self._unacknowledged.items():
            if deadline_s > now_s:
                deadlines.append(deadline_s)
            elif sequence not in self._returned:
                self._returned.append(sequence)
        return deadlines

    def _take(self):
        """Returns the sequence number of the next message to deliver, or 0."""
        while self._returned:
            sequence = self._returned.pop(0)
            if sequence in self.stream.messages:
                return sequence
            del self._unacknowledged[sequence]
        limit = self.config.get("max_ack_pending", _ACK_PENDING_MAX)
        return self._backlog.popleft() if self._backlog and len(self._unacknowledged) < limit else 0

    def _reply(self, message):
        self._broker.send(message, is_reply=True)
