"""Assembles a streamed reply as its events pass, because they are many times its size."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from maxwell.gateway.worker.parsing.event_template import split_event
from maxwell.gateway.worker.parsing.json_values import as_objects, decode
from maxwell.gateway.worker.parsing.stream_parser import event_data, unlabelled_events
from maxwell.gateway.worker.transcripts import event_merge
from maxwell.gateway.worker.transcripts.stream_formats import add_event
from maxwell.records.transcript_format import BODY_BYTES_MAX

if TYPE_CHECKING:
    from maxwell.gateway.worker.parsing.json_values import Json

_EVENTS_BYTES_MAX: Final = 2 * BODY_BYTES_MAX
"""Bounds a reply's memory. A reply of 128,000 tokens has about 40 MB of events."""
_RUN_BYTES_MAX: Final = 1 << 16
_MALFORMED: Final = (TypeError, AttributeError, LookupError, ValueError, RecursionError)
"""What the events of a server that changes a field's type can cause."""


class StreamedReply:
    """One stream's reply so far. No event makes a method raise.

    Attributes:
        problem: why the reply lacks some events, if it does.
    """

    def __init__(self) -> None:
        self._reply: Json = {}
        self._bytes_left = _EVENTS_BYTES_MAX
        self._model, self._similar = b"", bytearray()  # An event, and later ones of its form.
        self.problem = ""

    @classmethod
    def of_body(cls, body: bytes) -> StreamedReply | None:
        """Assembles a stream that arrived without its content type, or as Gemini's JSON array."""
        if body.lstrip().startswith(b"["):
            events = as_objects(decode(body))
        else:
            events = list(map(event_data, unlabelled_events(body)))
        reply = cls()
        for event in events:
            reply.add(event, 0)
        return reply if any(events) else None

    def add(self, event: Json, size_bytes: int) -> None:
        """Adds a decoded event, without changing it."""
        self._add_run()
        self._bytes_left -= size_bytes
        if self._bytes_left < 0:
            self.problem = "the end of the reply is not kept, because the stream is too long"
            return
        try:
            add_event(self._reply, event)
        except _MALFORMED:
            self.problem = "the reply lacks an event that has an unknown form"

    def add_similar(self, model: bytes, events: bytes) -> None:
        """Adds events that differ only in their texts from the last one added, which is `model`."""
        self._model = model
        self._similar += events
        if len(self._similar) > _RUN_BYTES_MAX:
            self._add_run()

    def _add_run(self) -> None:
        """Adds the similar events as one, without decoding each.

        A literal next to a text has unescaped quotes or a line break, so no text contains it.
        """
        if not self._similar:
            return
        model, events = self._model, bytes(self._similar)
        self._similar.clear()
        literals, gaps = split_event(model)  # Its fixed parts, and the kinds of those between.
        if any(model.count(literal) > 1 for literal in literals):
            for event in unlabelled_events(events) or [events]:
                self.add(event_data(event), len(event))
            return
        joined = [literals[0]]
        for before, gap, after in zip(literals, gaps, literals[1:], strict=False):
            if gap == "t":  # Generated text is joined. Any other gap takes its last value.
                joined += [piece.partition(after)[0] for piece in events.split(before)[1:]]
            else:
                joined.append(events.rpartition(before)[2].partition(after)[0])
            joined.append(after)
        event = b"".join(joined)
        self.add(event_data(event), len(event))

    def encode(self) -> bytes:
        """Returns the reply's JSON; nothing if no event has arrived."""
        self._add_run()
        try:
            return event_merge.encode(self._reply) if self._reply else b""
        except _MALFORMED:
            self.problem = "the reply is not kept, because it has an unknown form"
            return b""
