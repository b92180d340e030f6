"""The messages of a JetStream stream."""

import copy
import heapq
from collections import deque
from typing import NamedTuple

from support.simulation.nats.protocol import ApiError, matcher

REPLICA_LAG_MAX_S = 2.0
_EXPECTED = "Nats-Expected-Last-Subject-Sequence"
_TTL = "Nats-TTL"
_UNSUPPORTED_LIMITS = ("max_age", "max_bytes", "max_msgs", "discard_new_per_subject")


class Stored(NamedTuple):
    """A message in a stream."""

    sequence: int
    subject: str
    data: bytes
    headers: dict | None
    at_s: float


class Stream:
    """Stores messages. It has no timers, so callers run `expire` before they read or write.

    Attributes:
        messages: the messages by their sequence numbers, in ascending order.
    """

    def __init__(self, config):
        self.name = config["name"]
        self.configure(config)
        self.messages = {}
        self.last_sequence = 0
        self._by_subject = {}
        self._expiries = []
        self._recent = deque()
        """Each recent message, and the previous one of its subject."""

    def configure(self, config):
        for setting in _UNSUPPORTED_LIMITS:
            if config.get(setting, 0) > 0:
                raise NotImplementedError(f"the simulated NATS lacks the stream setting {setting}")
        self.config = config
        self.captures = matcher(*config["subjects"])

    def copy(self):
        other = copy.copy(self)
        other.messages, other._by_subject = dict(self.messages), dict(self._by_subject)
        other._expiries, other._recent = list(self._expiries), deque()
        return other

    def last(self, subject):
        stored = self._by_subject.get(subject)
        return stored[-1] if stored else None

    def last_at(self, subject, at_s):
        """Returns the last message of a subject as a lagging replica has it."""
        for stored, previous in self._recent:
            if stored.at_s > at_s and stored.subject == subject:
                return previous
        return self.last(subject)

    def last_sequence_at(self, at_s):
        """Returns the last sequence number as a lagging replica has it."""
        missing = (stored.sequence for stored, _ in self._recent if stored.at_s > at_s)
        return next(missing, self.last_sequence + 1) - 1

    def check(self, message):
        """Raises `ApiError` if the stream rejects a message."""
        if 0 < self.config["max_msg_size"] < message.size:
            raise ApiError(400, 10054, "message size exceeds maximum allowed")
        headers = message.headers or {}
        for header in headers:
            if header.startswith("Nats-") and header not in (_EXPECTED, _TTL):
                raise NotImplementedError(f"the simulated NATS lacks the header {header}")
        if _EXPECTED in headers:
            last = self.last(message.subject)
            sequence = last.sequence if last else 0
            if int(headers[_EXPECTED]) != sequence:
                raise ApiError(400, 10071, f"wrong last sequence: {sequence}")
        if _TTL in headers:
            if not self.config["allow_msg_ttl"]:
                raise ApiError(400, 10166, "per-message TTL is disabled")
            if not headers[_TTL].isdigit() or int(headers[_TTL]) < 1:
                raise ApiError(400, 10165, "invalid per-message TTL")

    def append(self, message, now_s):
        """Stores a message that has passed `check`."""
        subject, _, data, headers = message
        self.last_sequence += 1
        stored = Stored(self.last_sequence, subject, data, headers, now_s)
        self._recent.append((stored, self.last(subject)))
        while self._recent[0][0].at_s < now_s - REPLICA_LAG_MAX_S:
            self._recent.popleft()
        self.messages[stored.sequence] = stored
        history = (*self._by_subject.get(subject, ()), stored)
        if 0 < self.config["max_msgs_per_subject"] < len(history):
            del self.messages[history[0].sequence]
            history = history[1:]
        self._by_subject[subject] = history
        if headers and _TTL in headers:
            heapq.heappush(self._expiries, (now_s + int(headers[_TTL]), stored.sequence))
        return stored

    def remove(self, sequence):
        stored = self.messages.pop(sequence, None)
        if stored is None:
            return
        history = self._by_subject.pop(stored.subject)
        if len(history) > 1:
            self._by_subject[stored.subject] = tuple(old for old in history if old is not stored)

    def expire(self, now_s):
        """Removes the messages whose TTL has passed."""
        while self._expiries and self._expiries[0][0] <= now_s:
            self.remove(heapq.heappop(self._expiries)[1])

    def state(self):
        """Returns the `state` of the stream's info, without the consumer count."""
        return {
            "messages": len(self.messages),
            "bytes": 0,
            "first_seq": next(iter(self.messages), self.last_sequence and self.last_sequence + 1),
            "last_seq": self.last_sequence,
        }
