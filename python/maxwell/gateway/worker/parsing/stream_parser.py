"""Splits server-sent events, newline-delimited JSON and AWS event streams, and reads their usage.

Events are forwarded unchanged, except for usage that only the gateway asked for.
"""

from __future__ import annotations

import re
from itertools import islice
from typing import TYPE_CHECKING, Final

from maxwell.gateway.worker.parsing import aws_event_stream
from maxwell.gateway.worker.parsing.json_values import Json, as_object
from maxwell.gateway.worker.parsing.reply_json import decode_reply
from maxwell.gateway.worker.protocols.base import StreamState

if TYPE_CHECKING:
    from maxwell.gateway.worker.protocols.base import ApiAdapter

_NDJSON: Final = "application/x-ndjson"
STREAM_TYPES: Final = frozenset({"text/event-stream", _NDJSON, aws_event_stream.CONTENT_TYPE})
EVENT_BYTES_MAX: Final = 32 << 20
"""Event size limit. The Responses API's last event holds the whole response."""
_END: Final = re.compile(rb"\n(?:\r\n?|\n)|\r\r\n?")
"""Matches the blank line that ends a server-sent event, with LF, CRLF or CR line endings."""
_NEWLINE: Final = re.compile(rb"\n")
_NULL_USAGE: Final = re.compile(rb', ?"usage" ?: ?null|"usage" ?: ?null, ?')
_NULL_USAGES_MAX: Final = 4
"""Limits how often one event is decoded to tell its own `usage` from nested ones."""
_EVENT_START: Final = re.compile(rb"\s*(?:data|event|id|retry|):")


class TooLong(Exception):
    """A stream event exceeds `EVENT_BYTES_MAX`."""


class _BufferingSplitter:
    def __init__(self) -> None:
        self._buffer = bytearray()

    @property
    def is_between_events(self) -> bool:
        return not self._buffer

    def rest(self) -> bytes:
        """Returns the buffered bytes of an incomplete event."""
        return bytes(self._buffer)


class EventSplitter(_BufferingSplitter):
    """Splits a stream into events, each with its terminator."""

    def __init__(self, *, is_ndjson: bool = False) -> None:
        super().__init__()
        self._end = _NEWLINE if is_ndjson else _END
        self._searched = 0

    def feed(self, data: bytes) -> list[bytes]:
        """Buffers data and returns the complete events, or raises `TooLong`."""
        self._buffer += data
        events: list[bytes] = []
        begin = 0
        # A terminator of up to four bytes may span two reads.
        for match in self._end.finditer(self._buffer, max(0, self._searched - 3)):
            events.append(bytes(self._buffer[begin : match.end()]))
            begin = match.end()
        if begin:
            del self._buffer[:begin]
        self._searched = len(self._buffer)
        if self._searched > EVENT_BYTES_MAX:
            raise TooLong
        return events


class MessageSplitter(_BufferingSplitter):
    """Splits an AWS event stream into messages, each of which starts with its length."""

    def feed(self, data: bytes) -> list[bytes]:
        """Buffers data and returns the complete messages.

        Raises:
            TooLong: A message's length exceeds 32 MiB, or is impossible.
        """
        self._buffer += data
        messages: list[bytes] = []
        while len(self._buffer) >= aws_event_stream.MESSAGE_BYTES_MIN:
            size = int.from_bytes(self._buffer[:4])
            if not aws_event_stream.MESSAGE_BYTES_MIN <= size <= EVENT_BYTES_MAX:
                raise TooLong
            if size > len(self._buffer):
                break
            messages.append(bytes(self._buffer[:size]))
            del self._buffer[:size]
        return messages


type Splitter = EventSplitter | MessageSplitter


def splitter_for(content_type: str) -> Splitter:
    if content_type == aws_event_stream.CONTENT_TYPE:
        return MessageSplitter()
    return EventSplitter(is_ndjson=content_type == _NDJSON)


def unlabelled_events(body: bytes) -> list[bytes]:
    """Splits a stream whose content type does not say that it is one; empty for any other body."""
    if _EVENT_START.match(body):
        splitter = EventSplitter()
    elif body.startswith(b'{"') and b'}\n{"' in body:
        splitter = EventSplitter(is_ndjson=True)
    elif body.startswith(b"\0"):
        splitter = MessageSplitter()
    else:
        return []
    try:
        return [*splitter.feed(body), splitter.rest()]
    except TooLong:
        return []


class UsageTracker:
    """Extracts token usage from a response stream as it is forwarded.

    Args:
        hides: whether to remove what `include_usage` adds: a chunk without choices, and a null
            `usage` in the others. Servers send usage beside choices unasked, so that stays.
        may_send_usage: whether the server may relay a provider that needs no asking. Null then
            stays too, as does usage with a cost, which is OpenRouter's.
        finds_objects: whether to collect `StreamState.created`.
    """

    def __init__(
        self,
        api: ApiAdapter,
        *,
        hides: bool,
        may_send_usage: bool = False,
        finds_objects: bool = False,
    ) -> None:
        self._api = api
        self._hides = hides
        self._may_send_usage = may_send_usage
        self.state = StreamState(created={} if finds_objects else None)

    def process_event(self, event: bytes, data: Json | None = None) -> bytes:
        """Processes an event and returns the bytes to forward, which may be empty.

        Args:
            data: its `event_data`, if the caller has decoded that.
        """
        if data is None:
            data = event_data(event)
        if not data:
            if b"[DONE]" in event[:16]:
                self.state.finished = self.state.complete = True
            return event
        is_error = self.state.read_error(data)
        if not self.state.has_content:
            self.state.has_content = self._api.is_content(data)
        self._api.read_event(self.state, data)
        self.state.read_reply(data)
        if not self._hides or is_error or "usage" not in data:
            return event
        if self._may_send_usage and (data["usage"] is None or "cost" in as_object(data["usage"])):
            return event
        if data["usage"] is None:
            return _without_null_usage(event)
        return b"" if data["usage"] and not data.get("choices") else event


def _without_null_usage(event: bytes) -> bytes:
    """Cuts the top-level `"usage": null` out of an event, and keeps every other byte."""
    matches = list(islice(_NULL_USAGE.finditer(event), _NULL_USAGES_MAX))
    for match in matches:
        shortened = event[: match.start()] + event[match.end() :]
        if len(matches) == 1 or "usage" not in event_data(shortened):
            return shortened
    return event


def event_data(event: bytes) -> Json:
    """Returns the JSON object in an event; it is empty if there is none."""
    if aws_event_stream.is_message(event):
        return aws_event_stream.message_data(event)
    if not event.startswith(b"{"):
        event = b"\n".join(line[5:] for line in event.splitlines() if line.startswith(b"data:"))
    return as_object(decode_reply(event))
